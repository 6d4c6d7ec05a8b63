//! Tests of access control as a whole: reloading files, accepting connections and authenticating callers.

mod roles;

use std::fs::File;
use std::path::PathBuf;

use axum::serve::Listener as _;
use flightcache_proto::ErrorKind;
use rcgen::{CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SanType};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::json;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tracing::subscriber::DefaultGuard;

use super::credentials::digest_of;
use super::jwt::User;
use super::jwt::tests::LoginService;
use super::*;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// A config file, and the files that it names.
struct Files {
    directory: TempDir,
    ca: CertifiedIssuer<'static, KeyPair>,
}

impl Files {
    fn new() -> Self {
        Self { directory: tempfile::tempdir().unwrap(), ca: ca() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn write(&self, name: &str, contents: &str) {
        std::fs::write(self.path(name), contents).unwrap();
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap()
    }

    /// Writes this thread's log output to the file `log` until the guard is dropped.
    fn capture_log(&self) -> DefaultGuard {
        let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::TRACE).with_ansi(false);
        tracing::subscriber::set_default(subscriber.with_writer(File::create(self.path("log")).unwrap()).finish())
    }

    /// Writes `config` to the config file, and starts access control from it.
    async fn start(&self, config: &str) -> Arc<Access> {
        self.write("config.toml", config);
        Access::start(self.section().unwrap()).await.unwrap()
    }

    fn section(&self) -> Option<AccessSettings> {
        crate::settings::settings_in(&self.path("config.toml")).unwrap().access
    }

    /// Writes a server certificate for `localhost`, and returns the settings that refer to it.
    fn certificate(&self) -> String {
        let (certificate, key) = certificate(&self.ca, "a server", vec![dns("localhost")]);
        self.write("tls.crt", &certificate);
        self.write("tls.key", &key);
        self.write("ca.crt", &self.ca.pem());
        let setting = |name, file| format!("{name} = {:?}\n", self.path(file));
        setting("certificate", "tls.crt") + &setting("key", "tls.key") + &setting("ca", "ca.crt")
    }

    /// Connects as a client with or without a certificate.
    async fn connect(&self, address: &str, identity: Option<(String, String)>) -> std::io::Result<TlsStream<TcpStream>> {
        let mut roots = RootCertStore::empty();
        roots.add(self.ca.der().clone()).unwrap();
        #[expect(deprecated, reason = "deny.toml allows no other provider than ring")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let config = config.with_root_certificates(roots);
        let mut config = match identity {
            None => config.with_no_client_auth(),
            Some((certificate, key)) => {
                let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap();
                let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
                config.with_client_auth_cert(vec![certificate], key).unwrap()
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let name = ServerName::try_from("localhost").unwrap();
        TlsConnector::from(Arc::new(config)).connect(name, TcpStream::connect(address).await?).await
    }
}

fn ca() -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

fn dns(name: &str) -> SanType {
    SanType::DnsName(name.try_into().unwrap())
}

/// Returns a new certificate and its key in PEM format.
fn certificate(ca: &CertifiedIssuer<'_, KeyPair>, common_name: &str, names: Vec<SanType>) -> (String, String) {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::OrganizationName, "A Corporation");
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.subject_alt_names = names;
    let key = KeyPair::generate().unwrap();
    (params.signed_by(&key, ca).unwrap().pem(), key.serialize_pem())
}

/// Returns an API token and its digest for the config file.
fn token(name: &str) -> (String, String) {
    let secret = format!("fct_{name}");
    let digest = digest_of(&secret);
    (secret, digest)
}

fn headers(secret: &str) -> HeaderMap {
    [(http::header::AUTHORIZATION, format!("Bearer {secret}").parse().unwrap())].into_iter().collect()
}

fn local() -> ConnectionInfo {
    ConnectionInfo { address: "127.0.0.1:5".to_owned(), is_private: true, ..ConnectionInfo::default() }
}

fn reader_of(prefix: &str, digest: &str) -> String {
    format!("[access]\n[[access.role]]\nname = 'risk'\nread = ['{prefix}']\ntokens = {{etl = '{digest}'}}\n")
}

async fn listen(access: &Arc<Access>, port: Port) -> (SecureListener, String) {
    let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = tcp.local_addr().unwrap().to_string();
    (SecureListener::new(tcp, Arc::clone(access), port, HANDSHAKE_TIMEOUT), address)
}

#[tokio::test(start_paused = true)]
async fn rights_follow_the_settings() {
    let (files, (secret, digest)) = (Files::new(), token("etl"));
    let _logging = files.capture_log();
    let access = files.start(&reader_of("s3://lake/risk/", &digest)).await;
    let caller = access.authenticate(&headers(&secret), &local()).await.unwrap();
    assert!(caller.may_read("s3://lake/risk/a") && !caller.may_read("s3://lake/hr/a") && !caller.may_manage());

    files.write("config.toml", &reader_of("s3://lake/hr/", &digest));
    assert_eq!(access.replace(files.section()).await, Ok(true));
    let renewed = access.renew(&caller).unwrap();
    assert!(renewed.is_same(&caller) && renewed.may_read("s3://lake/hr/a") && !renewed.may_read("s3://lake/risk/a"));

    files.write("config.toml", &reader_of("s3://lake/hr/", &token("other").1));
    assert_eq!(access.replace(files.section()).await, Ok(true));
    assert_eq!(access.renew(&caller).unwrap_err().kind, ErrorKind::Unauthenticated);
    assert_eq!(access.authenticate(&headers(&secret), &local()).await.unwrap_err().kind, ErrorKind::Unauthenticated);
    let shown = format!("{}{access:?}{caller:?}", files.read("log"));
    assert!(!shown.contains(&secret), "{shown}");
}

#[tokio::test(start_paused = true)]
async fn refusals_of_strangers_displace_no_lines_of_others() {
    let (files, (secret, digest)) = (Files::new(), token("etl"));
    let _logging = files.capture_log();
    let access = files.start(&reader_of("s3://lake/risk/", &digest)).await;
    let maintained = Arc::clone(&access);
    tokio::spawn(async move { maintained.maintain().await });
    let log = || files.read("log");
    let lines = |text: &str| log().lines().filter(|line| line.contains(" audit: ") && line.contains(text)).count();
    for interval in 1..=2 {
        for _ in 0..1_000 {
            access.authenticate(&headers("other"), &local()).await.unwrap_err();
        }
        let caller = access.authenticate(&headers(&secret), &local()).await.unwrap();
        caller.check_read("s3://lake/hr/a").unwrap_err();
        assert_eq!((lines("does not know"), lines("token:etl")), (interval * 10, interval), "{}", log());
        tokio::time::sleep(REFUSALS_INTERVAL * 3).await;
        assert_eq!((lines("suppressed=990"), lines("suppressed")), (interval, interval), "{}", log());
    }
}

#[tokio::test]
async fn credentials_are_taken_where_nobody_listens() {
    let (files, (secret, digest)) = (Files::new(), token("etl"));
    let section = reader_of("s3://lake/risk/", &digest);
    let access = files.start(&section).await;
    let remote = ConnectionInfo { address: "10.0.0.1:5".to_owned(), ..ConnectionInfo::default() };
    let refused = async |headers: HeaderMap, connection: &ConnectionInfo| {
        let error = access.authenticate(&headers, connection).await.unwrap_err();
        assert!(error.kind == ErrorKind::Unauthenticated && !error.message.contains(&secret), "{error}");
        error.message
    };
    assert!(access.authenticate(&headers(&secret), &ConnectionInfo::unix()).await.is_ok());
    assert!(refused(headers(&secret), &remote).await.contains("plaintext = true"));
    assert!(refused(HeaderMap::new(), &local()).await.contains("needs credentials"));
    assert!(refused(headers("other"), &local()).await.contains("does not know"));
    assert!(refused(headers(&digest), &local()).await.contains("does not know"));
    let behind_mesh = files.start(&section.replace("[access]\n", "[access]\nplaintext = true\n")).await;
    assert!(behind_mesh.authenticate(&headers(&secret), &remote).await.is_ok());

    let open = Access::open();
    let everybody = open.authenticate(&HeaderMap::new(), &remote).await.unwrap();
    assert!(everybody.may_manage() && open.renew(&everybody).is_ok() && everybody.address() == "10.0.0.1:5");
}

#[tokio::test]
async fn users_of_the_login_service_have_the_roles_of_their_groups() {
    let (files, service) = (Files::new(), LoginService::start().await);
    let access = files
        .start(&format!(
            "[access]\nissuer = '{}'\naudience = 'flightcache'\n[[access.role]]\nread = ['s3://lake/risk/']\ngroups = ['risk']",
            service.url
        ))
        .await;
    let authenticate = async |claims| access.authenticate(&headers(&service.token(&claims)), &local()).await;
    let caller = authenticate(json!({})).await.unwrap();
    assert!(caller.may_read("s3://lake/risk/a") && caller.name() == "user:ann" && access.renew(&caller).is_ok());
    assert!(authenticate(json!({"groups": "hr"})).await.unwrap_err().message.contains("no role"));

    let Identity::User(user) = Identity::of(&caller).clone() else { panic!("{caller:?}") };
    let expired = Identity::User(User { expires_at: unix_time(), ..user }).into_caller("", Vec::new());
    assert!(access.renew(&expired).unwrap_err().message.contains("expired"));
}

#[tokio::test]
async fn servers_know_each_other_and_users_are_none() {
    let (files, (secret, digest)) = (Files::new(), token("etl"));
    files.write("cluster", &"s".repeat(32));
    let cluster_secret = format!("[access]\ncluster_secret = {:?}\n", files.path("cluster"));
    let section = reader_of("s3://lake/", &digest).replace("[access]\n", &cluster_secret);
    let (one, other) = (files.start(&section).await, files.start(&section).await);
    one.set_location("grpc+tls://cache-0:50051");
    other.set_location("grpc+tls://cache-1:50051");
    let bearer = one.peer_bearer("grpc+tls://cache-1:50051").unwrap();
    let server = other.authenticate(&headers(&bearer), &local()).await.unwrap();
    assert!(server.is_server() && server.may_read("s3://any/") && server.may_manage() && server.name() == "server:cache-0:50051");
    assert!(other.renew(&server).is_ok());
    assert!(one.authenticate(&headers(&bearer), &local()).await.is_err(), "it was made for another server");
    let user = one.authenticate(&headers(&secret), &local()).await.unwrap();
    assert_eq!(user.check_server().unwrap_err().kind, ErrorKind::Denied);
    let secret_itself = headers(&one.cluster_secrets()[0]);
    assert!(one.authenticate(&secret_itself, &local()).await.is_err());
}

#[tokio::test]
async fn client_certificates_name_their_roles() {
    let files = Files::new();
    let role = |(bucket, name)| format!("[[access.role]]\nread = ['s3://{bucket}/']\ncertificates = ['{name}']\n");
    let roles = [("dns", "etl.corp"), ("uri", "spiffe://corp/etl"), ("name", "Ann")].map(role).concat();
    let access = files.start(&format!("[access]\n{}{roles}", files.certificate())).await;
    let (mut listener, address) = listen(&access, Port::Flight).await;
    let uri = SanType::URI("spiffe://corp/etl".try_into().unwrap());
    for (common_name, names, bucket, expected) in [
        ("", vec![dns("etl.corp")], "dns", "certificate:etl.corp"),
        ("Bob", vec![dns("x"), uri], "uri", "certificate:spiffe://corp/etl"),
        ("Ann", vec![], "name", "certificate:Ann"),
        ("Ann", vec![dns("etl.corp")], "dns", "certificate:etl.corp"),
    ] {
        let client = files.connect(&address, Some(certificate(&files.ca, common_name, names)));
        let (client, (_stream, connection)) = tokio::join!(client, listener.accept());
        assert_eq!(client.unwrap().get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
        let caller = access.authenticate(&HeaderMap::new(), &connection).await.unwrap();
        assert!(connection.is_private && caller.name() == expected, "{caller:?}");
        assert_eq!(caller.readable_within("s3://"), [format!("s3://{bucket}/")]);
    }
    // A CA's name constraints do not apply to common names, so a common name must not pass as a URI or a DNS name.
    for pretended in ["spiffe://corp/etl", "etl.corp"] {
        let pretends = certificate(&files.ca, pretended, vec![]);
        let (_client, (_stream, connection)) = tokio::join!(files.connect(&address, Some(pretends)), listener.accept());
        assert!(access.authenticate(&HeaderMap::new(), &connection).await.is_err(), "{pretended}");
    }

    // A certificate from another CA is rejected, but connecting without a certificate is allowed.
    let foreign = certificate(&ca(), "", vec![dns("etl.corp")]);
    let refused = async {
        match files.connect(&address, Some(foreign)).await {
            Ok(mut client) => client.read(&mut [0]).await.is_err(),
            Err(_) => true,
        }
    };
    tokio::select! {
        _ = listener.accept() => panic!("accepted"),
        refused = refused => assert!(refused),
    }
    let (client, (_stream, connection)) = tokio::join!(files.connect(&address, None), listener.accept());
    assert!(client.is_ok() && connection.certificate.is_none());
}

#[tokio::test]
async fn a_connection_is_refused_once_its_authority_is_gone_or_its_certificate_has_expired() {
    let files = Files::new();
    let role = "[[access.role]]\nread = ['s3://lake/']\ncertificates = ['etl']\n";
    let access = files.start(&format!("[access]\n{}{role}", files.certificate())).await;
    let (mut listener, address) = listen(&access, Port::Flight).await;
    let client = files.connect(&address, Some(certificate(&files.ca, "etl", vec![])));
    let (_client, (_stream, mut connection)) = tokio::join!(client, listener.accept());
    let caller = access.authenticate(&HeaderMap::new(), &connection).await.unwrap();
    let is_let_in = async || access.authenticate(&HeaderMap::new(), &connection).await.is_ok();
    assert!(is_let_in().await);
    let other = ca().pem();
    for (authorities, is_valid) in [(format!("{other}{}", files.ca.pem()), true), (other, false), (files.ca.pem(), true)] {
        files.write("ca.crt", &authorities);
        assert_eq!(access.replace(files.section()).await, Ok(true));
        assert_eq!(is_let_in().await, is_valid);
    }

    // Simulate the certificate expiring while the connection is open.
    Arc::make_mut(connection.certificate.as_mut().unwrap()).expires_at = unix_time();
    let error = access.authenticate(&HeaderMap::new(), &connection).await.unwrap_err();
    assert!(error.kind == ErrorKind::Unauthenticated && error.message.contains("expired"), "{error}");
    assert!(access.renew(&caller).is_ok());
    let expired = Identity::Certificate(connection.certificate.unwrap()).into_caller("", Vec::new());
    assert_eq!(access.renew(&expired).unwrap_err(), error, "nor over a stream that is open");
}

#[test]
fn certificates_say_when_they_expire() {
    let (ca, key) = (ca(), KeyPair::generate().unwrap());
    // Certificates encode years before 2050 with two digits, and later years with four.
    for (year, expires_at) in [(2031, 1_924_992_000), (2049, 2_493_072_000), (2050, 2_524_608_000), (4096, 67_090_118_400)] {
        let mut params = CertificateParams::new(["etl.corp".to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let certificate = super::tls::ClientCertificate::read(&[params.signed_by(&key, &ca).unwrap().der().clone()]).unwrap();
        assert_eq!(certificate.expires_at, expires_at, "{year}");
    }
}

#[tokio::test]
async fn certificates_change_and_connections_stay() {
    let files = Files::new();
    let access = files.start(&format!("[access]\n{}", files.certificate())).await;
    let (mut listener, address) = listen(&access, Port::Admin).await;
    let certificate = |client: &TlsStream<TcpStream>| client.get_ref().1.peer_certificates().unwrap()[0].clone();
    let (client, (mut stream, _)) = tokio::join!(files.connect(&address, None), listener.accept());
    let mut client = client.unwrap();
    assert_eq!(client.get_ref().1.alpn_protocol(), Some(&b"http/1.1"[..]));

    // A new certificate fails to load until its matching key is written too.
    let key = files.read("tls.key");
    files.certificate();
    let other_key = files.read("tls.key");
    for (key, is_other) in [(key, false), (other_key, true)] {
        files.write("tls.key", &key);
        assert_eq!(access.replace(files.section()).await.is_ok(), is_other);
        let (next, _) = tokio::join!(files.connect(&address, None), listener.accept());
        assert_eq!(certificate(&next.unwrap()) != certificate(&client), is_other);
    }
    assert_eq!(access.replace(files.section()).await, Ok(false));

    client.write_all(b"a").await.unwrap();
    client.flush().await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), b'a');
}

#[tokio::test]
async fn half_open_handshakes_keep_nobody_out() {
    let files = Files::new();
    let access = files.start(&format!("[access]\n{}", files.certificate())).await;
    let (mut listener, address) = listen(&access, Port::Flight).await;
    let mut silent = Vec::new();
    let silence = async {
        for number in 0..2_000 {
            let mut client = TcpStream::connect(&address).await.unwrap();
            if number % 2 == 0 {
                // Send the header of a TLS record, but never its body.
                client.write_all(&[22, 3, 1, 1, 0]).await.unwrap();
            }
            silent.push(client);
        }
        files.connect(&address, None).await
    };
    let began = Instant::now();
    let (client, (_stream, connection)) = tokio::join!(silence, listener.accept());
    assert!(client.is_ok() && connection.is_private && began.elapsed() < HANDSHAKE_TIMEOUT);
    // The oldest handshake was aborted to make room.
    assert!(matches!(tokio::time::timeout(Duration::from_secs(5), silent[0].read(&mut [0])).await, Ok(Ok(0) | Err(_))));
}

#[tokio::test]
async fn a_connection_outlives_who_waits_for_it() {
    let files = Files::new();
    let access = files.start(&format!("[access]\n{}", files.certificate())).await;
    let (mut listener, address) = listen(&access, Port::Flight).await;
    let accepted = async {
        loop {
            // Drop the `accept` future after each poll, to test that it is cancel safe.
            tokio::select! {
                biased;
                accepted = listener.accept() => return accepted,
                () = tokio::task::yield_now() => {}
            }
        }
    };
    let (client, (_, connection)) = tokio::join!(files.connect(&address, None), accepted);
    assert!(client.is_ok() && connection.is_private);
}

#[tokio::test]
async fn without_a_certificate_connections_are_plain() {
    let (mut listener, address) = listen(&Access::open(), Port::Flight).await;
    let (client, (stream, connection)) = tokio::join!(TcpStream::connect(&address), listener.accept());
    assert!(client.is_ok() && connection.is_private && matches!(stream, SecureStream::Left(_)));
    assert_eq!(listener.local_addr().unwrap().address, address);
}
