//! Tests of TLS and credentials.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flightcache::{Client, ConnectOptions, Credentials, ErrorKind, Result, ScanRequest, SlotMap};
use flightcache_proto::Node;
use http::HeaderValue;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

use crate::fake::{Fake, HIGH, URL, endpoint, halves, plan, rows, values, whole};

/// A TLS proxy in front of another server.
struct TlsFront {
    address: SocketAddr,
    ca: PathBuf,
    _directory: TempDir,
    _relay: AbortOnDropHandle<()>,
}

impl TlsFront {
    /// Starts a proxy for `fake`, with a certificate for `name`.
    async fn of(fake: &Fake, name: &str) -> Self {
        let (ca_key, key) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca_certificate = ca.self_signed(&ca_key).unwrap();
        let certificate = CertificateParams::new([name.to_owned()]).unwrap().signed_by(&key, &Issuer::new(ca, ca_key)).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let ca = directory.path().join("ca.crt");
        std::fs::write(&ca, ca_certificate.pem()).unwrap();

        #[expect(deprecated, reason = "deny.toml allows no other provider than ring")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let private = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let mut config = config.with_no_client_auth().with_single_cert(vec![certificate.der().clone()], private).unwrap();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let (address, behind) = (listener.local_addr().unwrap(), fake.address());
        let relay = AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                let (outside, _) = listener.accept().await.unwrap();
                let acceptor = acceptor.clone();
                tokio::spawn(async move {
                    let Ok(mut outside) = acceptor.accept(outside).await else { return };
                    let mut inside = TcpStream::connect(behind).await.unwrap();
                    let _ = tokio::io::copy_bidirectional(&mut outside, &mut inside).await;
                });
            }
        }));
        Self { address, ca, _directory: directory, _relay: relay }
    }

    fn uri(&self) -> String {
        format!("grpc+tls://{}", self.address)
    }

    fn map(&self) -> SlotMap {
        SlotMap::single(1, Node { id: "a".into(), uri: Some(self.uri()), ..Node::default() })
    }
}

async fn scan(client: &Client) -> Result<Vec<i64>> {
    Ok(values(&client.scan(URL).send().await?.collect().await?))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_is_reached_by_tls_if_its_certificate_names_it() {
    let fake = Fake::start().await;
    fake.want_authorization("Bearer secret");
    fake.answer_shares(vec![("a", rows([1, 2]))]);
    let front = TlsFront::of(&fake, "127.0.0.1").await;
    fake.answer_map(&front.map());
    let options = ConnectOptions::default().token("secret").ca(&front.ca);
    let client = options.connect(&front.uri()).await.unwrap();
    assert_eq!(scan(&client).await.unwrap(), [1, 2]);
    client.stats().await.unwrap();

    let elsewhere = TlsFront::of(&fake, "cache.example").await;
    for (front, ca) in [(&front, &elsewhere.ca), (&elsewhere, &elsewhere.ca)] {
        let error = options.clone().ca(ca).connect(&front.uri()).await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::Unavailable);
        assert!(error.message.contains("certificate"), "{error}");
    }
    let missing = options.ca("/nowhere/ca.crt").connect(&front.uri()).await.unwrap_err();
    assert_eq!(missing.kind, ErrorKind::InvalidRequest);
    assert!(missing.message.contains("/nowhere/ca.crt"), "{missing}");
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_do_not_go_where_others_may_read_them_whatever_a_slot_map_says() {
    let fake = Fake::start().await;
    let front = TlsFront::of(&fake, "127.0.0.1").await;
    // The client treats `0.0.0.0` as a remote host, although no traffic would leave this machine. Nothing listens on the port,
    // so the test would see a different error if the client tried to connect.
    fake.answer_map(&halves(1, None, Some("grpc+tcp://0.0.0.0:1".into())));
    fake.answer_plan(Ok(plan([endpoint("a", HIGH, 1)])));
    for (options, location) in
        [(ConnectOptions::default().token("secret"), fake.uri()), (ConnectOptions::default().ca(&front.ca), front.uri())]
    {
        let client = options.connect(&location).await.unwrap();
        let error = scan(&client).await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::InvalidRequest, "{error}");
        assert!(error.message.contains("grpc+tcp://0.0.0.0:1"), "{error}");
        client.stats().await.unwrap();
    }
}

/// Credentials that are out of date until a server refuses them.
#[derive(Debug, Default)]
struct Rotated(AtomicBool);

impl Credentials for Rotated {
    fn authorization(&self, _: &str) -> Result<Option<HeaderValue>> {
        Ok(Some(HeaderValue::from_static(if self.0.load(Ordering::Relaxed) { "Bearer new" } else { "Bearer old" })))
    }

    fn expire(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_refused_is_sent_again_with_fresh_credentials() {
    let fake = Fake::start().await;
    fake.answer_map(&whole(1, &fake));
    fake.answer_shares(vec![("a", rows([1, 2]))]);
    fake.want_authorization("Bearer new");
    let connect = async || ConnectOptions::default().credentials(Arc::new(Rotated::default())).lazy(&fake.uri()).unwrap();
    connect().await.stats().await.unwrap();
    assert_eq!(scan(&connect().await).await.unwrap(), [1, 2]);

    fake.want_authorization("Bearer newer");
    assert_eq!(connect().await.stats().await.unwrap_err().kind, ErrorKind::Unauthenticated);
    assert_eq!(Client::lazy(&fake.uri()).unwrap().stats().await.unwrap_err().kind, ErrorKind::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exchange_goes_on_with_fresh_credentials() {
    let fake = Fake::start().await;
    fake.answer_map(&whole(1, &fake));
    fake.want_authorization("Bearer old");
    let client = ConnectOptions::default().credentials(Arc::new(Rotated::default())).connect(&fake.uri()).await.unwrap();
    let exchange = client.exchange().await.unwrap();
    let asked = |_| {
        let exchange = exchange.clone();
        tokio::spawn(async move { exchange.scan(ScanRequest::new(URL)).await })
    };
    let mut waiting: Vec<_> = (0..100).map(asked).collect();
    tokio::task::yield_now().await;
    fake.want_authorization("Bearer new");
    fake.until("it is opened again", |counts| counts.exchanges == 2).await;
    assert!(waiting.iter().all(|request| !request.is_finished()));

    // This time the client has no fresh credentials.
    fake.want_authorization("Bearer newer");
    for request in &mut waiting {
        assert_eq!(request.await.unwrap().unwrap_err().kind, ErrorKind::Unauthenticated);
    }
    assert_eq!(fake.counts().exchanges, 2);
}
