use std::sync::atomic::{AtomicUsize, Ordering};

use http::header::AUTHORIZATION;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpSocket;

use super::*;

#[derive(Default)]
struct CountingSigner(AtomicUsize);

impl Sign for CountingSigner {
    async fn sign(&self, _: &mut HttpRequest) -> Result<()> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

/// Sends a GET to a loopback server that replies with each of `responses` in turn, and returns the result and the number of
/// attempts. If `responses` is empty, the server refuses connections.
async fn ask(responses: Vec<String>, timeout: Duration) -> (Result<u8>, usize) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let server = format!("http://{}", socket.local_addr().unwrap());
    // A socket that does not listen stays bound, so that no other test takes its port.
    let (listener, _bound) = if responses.is_empty() { (None, Some(socket)) } else { (socket.listen(8).ok(), None) };
    let serving = tokio::spawn(async move {
        let mut open = Vec::new();
        for response in responses {
            let mut lines = BufReader::new(listener.as_ref().unwrap().accept().await.unwrap().0).lines();
            while !lines.next_line().await.unwrap().unwrap().is_empty() {}
            lines.get_mut().write_all(response.as_bytes()).await.unwrap();
            open.push(lines);
        }
        open
    });
    let signer = CountingSigner::default();
    let request = get(&server.parse().unwrap(), HeaderMap::new()).unwrap();
    let result = ApiClient::new(timeout).unwrap().send(&request, Some(&signer)).await;
    serving.abort();
    (result.map_err(|failure| Error::new(failure.kind, failure.message.replace(&server, "SERVER"))), signer.0.into_inner())
}

/// Returns an HTTP response that declares a content length of one byte.
fn response(status: u16, body: &str) -> String {
    format!("HTTP/1.1 {status} X\r\nconnection: close\r\nlocation: /moved\r\ncontent-length: 1\r\n\r\n{body}")
}

#[tokio::test]
async fn only_transient_failures_are_retried() {
    let ask = |statuses: &[u16]| ask(statuses.iter().map(|status| response(*status, "7")).collect(), Duration::from_mins(1));
    assert_eq!(ask(&[429, 503, 200]).await, (Ok(7), 3));
    assert_eq!(ask(&[503; 5]).await, (Err(Error::new(ErrorKind::Unavailable, "HTTP 503")), 4));
    assert_eq!(ask(&[403, 200]).await, (Err(Error::new(ErrorKind::Denied, "HTTP 403")), 1));
    let moved = Error::new(ErrorKind::Unsupported, "HTTP 307 redirects are not followed, so configure the final URL");
    assert_eq!(ask(&[307, 200]).await, (Err(moved), 1));
    let (refused, attempts) = ask(&[]).await;
    assert!(refused.unwrap_err().message.starts_with("SERVER cannot be reached: Connection refused"));
    assert_eq!(attempts, 4);
}

#[tokio::test]
async fn a_timeout_covers_the_body_and_is_not_retried() {
    for unfinished in [String::new(), response(200, "")] {
        let late = Error::new(ErrorKind::Unavailable, "SERVER did not respond within 200ms");
        assert_eq!(ask(vec![unfinished], Duration::from_millis(200)).await, (Err(late), 1));
    }
}

#[test]
fn refusals_have_a_kind_and_one_sentence_without_secrets() {
    let mut headers = HeaderMap::new();
    for (name, value) in
        [(AUTHORIZATION.as_str(), "Bearer key:1"), ("original-authorization", "Bearer hush"), ("x-realm", "Entity")]
    {
        let mut value = HeaderValue::from_static(value);
        value.set_sensitive(true);
        headers.insert(name, value);
    }
    let url = "https://catalog.example/".parse().unwrap();
    let request = post(&url, headers, "application/x-www-form-urlencoded", "client_secret=a+b%0Ac".to_owned()).unwrap();
    for (status, body, kind, message) in [
        (404, r#"{"error": {"message": "gone\n at a.b", "type": "NoSuch"}}"#, ErrorKind::NotFound, "HTTP 404 NoSuch: gone"),
        (401, r#"{"error": "bad", "error_description": "hush\u001b!"}"#, ErrorKind::Denied, "HTTP 401 bad: ******** !"),
        (403, r#"{"message": "not key:1 or a b\nc"}"#, ErrorKind::Denied, "HTTP 403 not ******** or ********"),
        (400, r#"{"__type": "aws#EntityNotFoundException"}"#, ErrorKind::NotFound, "HTTP 400 ********"),
        (400, r#"{"__type": "aws#ThrottlingException:url"}"#, ErrorKind::Unavailable, "HTTP 400 ThrottlingException"),
        (400, r#"{"Message": "too long"}"#, ErrorKind::InvalidRequest, "HTTP 400 too long"),
        (502, "<html>", ErrorKind::Unavailable, "HTTP 502"),
        (501, "", ErrorKind::Unsupported, "HTTP 501"),
    ] {
        let (head, ()) = http::Response::builder().status(status).header(RETRY_AFTER, 60).body(()).unwrap().into_parts();
        let failure = refusal(&head, body.as_bytes(), &Secrets::of(&request));
        assert_eq!((failure.is_transient, failure.retry_after), (kind == ErrorKind::Unavailable, MAX_RETRY_AFTER));
        assert_eq!(Error::from(failure), Error::new(kind, message));
    }
}

#[test]
fn a_malformed_response_is_not_quoted() {
    let error = parse::<Vec<u8>>(br#"["hush"]"#).unwrap_err();
    assert!(error.kind == ErrorKind::Corrupt && !error.message.contains("hush"), "{error}");
}
