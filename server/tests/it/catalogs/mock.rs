//! An HTTP server on loopback that responds through a test's closure, and records the requests.

use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use http::{HeaderMap, Method, Uri};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ring::{digest, hmac};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;
use url::form_urlencoded;

pub(super) struct Mock {
    pub(super) url: String,
    asked: Arc<Mutex<Vec<Asked>>>,
    _serving: AbortOnDropHandle<()>,
}

#[derive(Clone)]
pub(super) struct Asked {
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
}

impl Mock {
    pub(super) async fn start(respond: impl FnMut(&Asked) -> Response + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let asked = Arc::<Mutex<Vec<Asked>>>::default();
        let record = Arc::clone(&asked);
        let respond = Arc::new(Mutex::new(respond));
        let router = Router::new().fallback(move |request: Request| async move {
            let (head, body) = request.into_parts();
            let body = to_bytes(body, usize::MAX).await.unwrap();
            let asked = Asked { method: head.method, uri: head.uri, headers: head.headers, body };
            record.lock().unwrap().push(asked.clone());
            let mut respond = respond.lock().unwrap();
            (*respond)(&asked)
        });
        let serving = tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        Self { url, asked, _serving: AbortOnDropHandle::new(serving) }
    }

    /// Returns the recorded requests whose paths end with `end`.
    pub(super) fn asked(&self, end: &str) -> Vec<Asked> {
        self.asked.lock().unwrap().iter().filter(|asked| asked.path().ends_with(end)).cloned().collect()
    }
}

impl Asked {
    pub(super) fn path(&self) -> &str {
        self.uri.path()
    }

    /// Returns the value of a header, or an empty string if the header is absent.
    pub(super) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    /// Returns a field of the query or of a form in the body, or an empty string if the field is absent.
    pub(super) fn field(&self, name: &str) -> String {
        let mut fields = self.query().chain(form_urlencoded::parse(&self.body));
        fields.find(|(key, _)| key == name).map_or_default(|(_, value)| value.into_owned())
    }

    fn query(&self) -> form_urlencoded::Parse<'_> {
        form_urlencoded::parse(self.uri.query().unwrap_or_default().as_bytes())
    }

    pub(super) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }

    /// Returns whether the request has a valid AWS Signature Version 4 for the key `id` with the secret `hush`.
    ///
    /// The path is encoded as services other than S3 require.
    pub(super) fn is_signed_for(&self, region: &str, service: &str) -> bool {
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
        let sha256 = |bytes: &[u8]| hex(digest::digest(&digest::SHA256, bytes).as_ref());
        let encoded = |text: &str| {
            const RESERVED: &percent_encoding::AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
            utf8_percent_encode(text, RESERVED).to_string()
        };
        let Some(names) = self.header("authorization").split(", ").find_map(|part| part.strip_prefix("SignedHeaders=")) else {
            return false;
        };
        let path = self.path().split('/').map(encoded).collect::<Vec<_>>().join("/");
        let mut query: Vec<_> = self.query().map(|(key, value)| format!("{}={}", encoded(&key), encoded(&value))).collect();
        query.sort();
        let headers = names.split(';').map(|name| format!("{name}:{}\n", self.header(name))).collect::<Vec<_>>().concat();
        let request = [self.method.as_str(), &path, &query.join("&"), &headers, names, &sha256(&self.body)].join("\n");
        let time = self.header("x-amz-date");
        let scope = format!("{}/{region}/{service}/aws4_request", &time[..8]);
        let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", sha256(request.as_bytes()));
        let sign =
            |key: Vec<u8>, part: &str| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec();
        let signature = hex(&scope.split('/').chain([text.as_str()]).fold(b"AWS4hush".to_vec(), sign));
        self.header("authorization")
            == format!("AWS4-HMAC-SHA256 Credential=id/{scope}, SignedHeaders={names}, Signature={signature}")
    }
}

pub(super) fn ok(body: &Value) -> Response {
    Response::new(Body::from(body.to_string()))
}

/// Returns an error response in the format of Iceberg's REST API.
pub(super) fn refused(status: u16, message: &str) -> Response {
    let body = json!({"error": {"message": message, "type": "Refused", "code": status}});
    Response::builder().status(status).body(Body::from(body.to_string())).unwrap()
}
