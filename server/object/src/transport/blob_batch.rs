//! Deletes blobs in stores that implement Azure's protocol without Blob Batch, such as `OneLake`.
//!
//! `object_store` always deletes in batches, even for one blob. Each part of a batch is a complete request with its own
//! authorization. So if a batch is rejected, its parts are sent individually, and their statuses are combined into a batch
//! response.

use futures::{StreamExt as _, TryStreamExt as _};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, StatusCode};
use object_store::client::{HttpRequest, HttpRequestBody, HttpResponse};

use super::{Failure, Shared};

const DELETES_AT_A_TIME: usize = 8;

pub(super) fn is_batch(request: &HttpRequest) -> bool {
    request.method() == Method::POST
        && request.uri().query().is_some_and(|query| query.split('&').any(|part| part == "comp=batch"))
}

impl Shared {
    pub(super) async fn send_batch(&self, batch: HttpRequest) -> Result<HttpResponse, Failure> {
        let refusal = match self.send_with_retries(batch.clone()).await {
            Err(failure) if failure.status.is_some_and(|status| matches!(status.as_u16(), 400 | 404 | 405 | 501)) => failure,
            result => return result,
        };
        let deletes = deletes_of(&batch).ok_or(refusal)?;
        let send = |(id, delete): (usize, HttpRequest)| async move {
            let status = match self.send_with_retries(delete).await {
                Ok(response) => response.status(),
                Err(failure) if failure.status == Some(StatusCode::NOT_FOUND) => StatusCode::NOT_FOUND,
                Err(failure) => return Err(failure),
            };
            Ok(format!("--batch\r\nContent-ID: {id}\r\n\r\nHTTP/1.1 {status}\r\n\r\n\r\n"))
        };
        let parts = futures::stream::iter(deletes.into_iter().enumerate()).map(send).buffer_unordered(DELETES_AT_A_TIME);
        let mut response = HttpResponse::new((parts.try_collect::<String>().await? + "--batch--\r\n").into());
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("multipart/mixed; boundary=batch"));
        Ok(response)
    }
}

/// Extracts the delete requests from a batch, in order. Their paths are percent-encoded, so no path contains a line break.
fn deletes_of(batch: &HttpRequest) -> Option<Vec<HttpRequest>> {
    let body = std::str::from_utf8(batch.body().as_bytes()?).ok()?;
    let uri = batch.uri();
    let container = uri.path().trim_end_matches('/');
    let delete = |part: &str| {
        let mut lines = part.split("\r\n").take_while(|line| !line.is_empty());
        let path = lines.next()?.split(' ').next()?;
        // If the endpoint URL ends in a slash, the path of each delete request in the batch lacks the endpoint's path prefix.
        // Find the length of the missing prefix, in order to prepend it.
        let before =
            (0..container.len()).find(|&at| container.get(at..).is_some_and(|rest| path.starts_with(&format!("{rest}/"))))?;
        let request = http::Request::delete(format!("{}://{}{}{path}", uri.scheme()?, uri.authority()?, &container[..before]));
        let headers = lines.filter_map(|line| line.split_once(": "));
        headers.fold(request, |request, (name, value)| request.header(name, value)).body(HttpRequestBody::empty()).ok()
    };
    body.split("\r\n\r\nDELETE ").skip(1).map(delete).collect()
}
