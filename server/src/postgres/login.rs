//! Handles the start of a connection: TLS, the startup message and the password. It also handles cancel requests, which need no
//! login.
//!
//! Reads are unbuffered here, so bytes that arrived in clear text cannot be mistaken for part of the encrypted stream.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::BytesMut;
use flightcache_statements::CATALOG;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue};
use pgwire::messages::response::ErrorResponse;
use pgwire::messages::startup::{Authentication, NegotiateProtocolVersion, Startup};
use pgwire::messages::{DecodeContext, Message};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_util::either::Either;

use super::PostgresPort;
use super::connection::Connection;
use super::failure::{Failure, NOT_SUPPORTED, PROTOCOL_VIOLATION, Result, refuse_if};
use super::session::Session;
use super::settings::Settings;
use super::wire::{self, Reader};
use crate::access::{Caller, ConnectionInfo, Port, SecureStream};

/// The special request codes that a first message can carry in place of the protocol version.
const CANCEL_REQUEST: u32 = 80_877_102;
const TLS_REQUEST: u32 = 80_877_103;
const GSS_REQUEST: u32 = 80_877_104;
const MAX_STARTUP_BYTES: usize = 10_000;
/// Maximum size of a password message. The password is a token, which can reach 16 KB if it lists many groups.
const MAX_PASSWORD_BYTES: usize = 32 << 10;

/// Performs the startup and login of a connection. Returns `None` after a cancel request or a failure, which is reported to the
/// client if possible.
pub(super) async fn log_in(
    port: &Arc<PostgresPort>,
    stream: TcpStream,
    address: SocketAddr,
) -> Option<(Box<Connection>, Reader)> {
    let mut stream: SecureStream = Either::Left(stream);
    let mut client = ConnectionInfo::plain(address);
    let mut requests = 0;
    let admitted = loop {
        let packet = match read_packet(&mut stream, MAX_STARTUP_BYTES).await {
            Ok(packet) => packet,
            Err(failure) => break Err(failure),
        };
        let words: Vec<i32> = packet.as_chunks().0.iter().take(5).map(|word| i32::from_be_bytes(*word)).collect();
        requests += 1;
        match (&words[1..], port.access.tls_acceptor(Port::Postgres), stream) {
            (&[code, process_id, secret], _, _stream) if code as u32 == CANCEL_REQUEST => {
                // The connection stays open until this returns, because the client treats its closing as the acknowledgement.
                port.cancel(process_id, secret).await;
                return None;
            }
            (&[code], Some(acceptor), Either::Left(mut plain)) if code as u32 == TLS_REQUEST => {
                plain.write_u8(b'S').await.ok()?;
                let encrypted = acceptor.accept(plain).await.ok()?;
                client = ConnectionInfo::encrypted(address, &encrypted);
                stream = Either::Right(Box::new(encrypted));
            }
            (&[code], _, unchanged) if [TLS_REQUEST, GSS_REQUEST].contains(&(code as u32)) && requests <= 2 => {
                stream = unchanged;
                stream.write_u8(b'N').await.ok()?;
            }
            (.., unchanged) => {
                stream = unchanged;
                break admit(port, &mut stream, &client, packet).await;
            }
        }
    };
    match admitted {
        Ok((session, registration)) => {
            let budget = port.request_budget.connection();
            let (reader, writer) = wire::split(stream, &budget, port.bounds.reader_timeout);
            Some((Box::new(Connection::new(registration, session, writer, budget)), reader))
        }
        Err(failure) => {
            tracing::debug!(%address, cause = failure.message, "a login to the PostgreSQL port failed");
            let _ = send(&mut stream, &ErrorResponse::new(failure.fields("FATAL"))).await;
            let _ = stream.shutdown().await;
            None
        }
    }
}

/// Reads a length-prefixed message, and returns it including the prefix.
async fn read_packet(stream: &mut SecureStream, max_bytes: usize) -> Result<BytesMut> {
    let length = stream.read_u32().await?;
    if !(5..=max_bytes).contains(&(length as usize)) {
        return Err(Failure::new(
            PROTOCOL_VIOLATION,
            format!("a message of {length} bytes before the login; at most {max_bytes} are read"),
        ));
    }
    let mut packet = BytesMut::zeroed(length as usize);
    packet[..4].copy_from_slice(&length.to_be_bytes());
    stream.read_exact(&mut packet[4..]).await?;
    Ok(packet)
}

async fn send(stream: &mut SecureStream, message: &impl Message) -> Result<()> {
    let mut bytes = BytesMut::new();
    message.encode(&mut bytes)?;
    stream.write_all(&bytes).await?;
    Ok(stream.flush().await?)
}

async fn admit(
    port: &Arc<PostgresPort>,
    stream: &mut SecureStream,
    client: &ConnectionInfo,
    mut packet: BytesMut,
) -> Result<(Session, super::Registration)> {
    let startup = Startup::decode(&mut packet, &DecodeContext::default()).ok().flatten();
    let Startup { protocol_number_minor, mut parameters, .. } =
        startup.ok_or_else(|| Failure::new(NOT_SUPPORTED, "this port speaks version 3.0 of PostgreSQL's protocol"))?;
    let extensions: Vec<String> = parameters.extract_if(.., |name, _| name.starts_with("_pq_.")).map(|(name, _)| name).collect();
    if protocol_number_minor > 0 || !extensions.is_empty() {
        send(stream, &NegotiateProtocolVersion::new(Startup::PROTOCOL_VERSION_3_0, extensions)).await?;
    }
    let caller = authenticate(port, stream, client).await?;
    let user = parameters.remove("user").unwrap_or_default();
    let asked = parameters.remove("database").filter(|name| !name.is_empty()).unwrap_or_else(|| CATALOG.to_owned());
    let mut databases = std::iter::once(CATALOG.to_owned()).chain(port.sql.external_catalogs(&caller).names());
    let database = databases.find(|name| name.eq_ignore_ascii_case(&asked)).ok_or_else(|| {
        Failure::new("3D000", format!("database \"{asked}\" does not exist: connect to {CATALOG}, or to a catalog by its name"))
    })?;
    let user = if port.access.is_open() { &user } else { caller.name() };
    let registration = port.register(&caller, &database, user)?;
    let settings = Settings::at_login(user, registration.open.process_id, parameters)?;
    Ok((Session::new(caller, database, settings), registration))
}

/// Authenticates a client by its certificate or password. The user name is ignored, as it is for HTTP Basic credentials.
async fn authenticate(port: &PostgresPort, stream: &mut SecureStream, client: &ConnectionInfo) -> Result<Caller> {
    let mut headers = HeaderMap::new();
    if (port.access.is_open() || client.certificate.is_some())
        && let Ok(caller) = port.access.authenticate(&headers, client).await
    {
        return Ok(caller);
    }
    // Reject an unencrypted connection before asking for the password, so that the client never sends it.
    if !port.access.takes_credentials(client) {
        let message = "a password is not taken over a connection that is not encrypted: connect with sslmode=verify-full, and give the server a \
                       certificate. Or set `plaintext = true` in its [access] if something else encrypts";
        return Err(Failure::new("28000", message));
    }
    send(stream, &Authentication::CleartextPassword).await?;
    refuse_if(stream.read_u8().await? != b'p', PROTOCOL_VIOLATION, "expected a password")?;
    let packet = read_packet(stream, MAX_PASSWORD_BYTES).await?;
    let bearer = HeaderValue::from_bytes(&[b"Bearer ", packet[4..].strip_suffix(&[0]).unwrap_or_default().trim_ascii()].concat());
    headers.extend(bearer.ok().map(|bearer| (AUTHORIZATION, bearer)));
    let refused = |error| Failure { message: format!("password authentication failed: {error}"), ..Failure::from(error) };
    port.access.authenticate(&headers, client).await.map_err(refused)
}
