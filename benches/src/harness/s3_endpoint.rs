//! Serves an object store as a read-only S3 bucket on the loopback, so that another process reads it with the same simulated
//! latency as in-process servers do.
//!
//! The endpoint supports `HeadObject`, `GetObject` with one range, and `ListObjectsV2` of a directory in one page. It does
//! not check signatures.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path as UrlPath, RawQuery, State};
use axum::http::header::{CONTENT_LENGTH, CONTENT_RANGE, ETAG, LAST_MODIFIED, RANGE};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::serve::ListenerExt as _;
use futures::TryStreamExt as _;
use object_store::aws::AmazonS3Builder;
use object_store::path::Path;
use object_store::{GetOptions, GetRange, ObjectMeta, ObjectStore};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

type Store = Arc<dyn ObjectStore>;

/// A local S3 endpoint that serves until it is dropped. Every bucket name maps to the same store.
pub(crate) struct S3Endpoint {
    pub(crate) address: SocketAddr,
    _task: AbortOnDropHandle<std::io::Result<()>>,
}

impl S3Endpoint {
    pub(crate) async fn start(store: Store) -> std::io::Result<Self> {
        let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await?;
        let address = listener.local_addr()?;
        // With Nagle's algorithm a small response can wait 40 ms. A failure to turn it off costs only that time.
        let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
        let router = Router::new()
            .route("/{bucket}", get(list))
            .route("/{bucket}/", get(list))
            .route("/{bucket}/{*key}", get(object))
            .with_state(store);
        Ok(Self { address, _task: AbortOnDropHandle::new(tokio::spawn(async move { axum::serve(listener, router).await })) })
    }

    /// Returns an S3 client that reads from this endpoint.
    pub(crate) fn client(&self) -> object_store::Result<Store> {
        let builder = AmazonS3Builder::new().with_endpoint(format!("http://{}", self.address)).with_allow_http(true);
        Ok(Arc::new(builder.with_bucket_name("bench").with_access_key_id("bench").with_secret_access_key("bench").build()?))
    }
}

async fn object(
    State(store): State<Store>,
    UrlPath((_, key)): UrlPath<(String, String)>,
    method: Method,
    headers: HeaderMap,
) -> Result<Response, StatusCode> {
    let path = Path::parse(key).map_err(|_| StatusCode::BAD_REQUEST)?;
    let range = headers.get(RANGE).map(|range| range.to_str().ok().and_then(parse_range).ok_or(StatusCode::BAD_REQUEST));
    let options = GetOptions { range: range.transpose()?, head: method == Method::HEAD, ..GetOptions::default() };
    let is_partial = options.range.is_some();
    let found = store.get_opts(&path, options).await.map_err(|error| status(&error))?;
    let ObjectMeta { size, last_modified, e_tag, .. } = found.meta.clone();
    let range = found.range.clone();
    let headers = [
        (CONTENT_LENGTH, (range.end - range.start).to_string()),
        (LAST_MODIFIED, last_modified.format("%a, %d %b %Y %H:%M:%S GMT").to_string()),
        (ETAG, quoted(e_tag)),
    ];
    if method == Method::HEAD {
        return Ok(headers.into_response());
    }
    let body = Body::from_stream(found.into_stream());
    if !is_partial {
        return Ok((headers, body).into_response());
    }
    let content_range = [(CONTENT_RANGE, format!("bytes {}-{}/{size}", range.start, range.end.saturating_sub(1)))];
    Ok((StatusCode::PARTIAL_CONTENT, headers, content_range, body).into_response())
}

async fn list(State(store): State<Store>, RawQuery(query): RawQuery) -> Result<String, StatusCode> {
    let query = query.unwrap_or_default();
    let parameters: HashMap<String, String> = url::form_urlencoded::parse(query.as_bytes()).into_owned().collect();
    let path = |name: &str| Path::parse(parameters.get(name).map_or("", String::as_str)).map_err(|_| StatusCode::BAD_REQUEST);
    let prefix = path("prefix")?;
    let listing = if parameters.contains_key("delimiter") {
        store.list_with_delimiter(Some(&prefix)).await.map(|listed| (listed.objects, listed.common_prefixes))
    } else {
        store.list_with_offset(Some(&prefix), &path("start-after")?).try_collect().await.map(|objects| (objects, Vec::new()))
    };
    let (mut objects, directories): (Vec<ObjectMeta>, _) = listing.map_err(|error| status(&error))?;
    objects.sort_by(|a, b| a.location.cmp(&b.location));
    let mut contents = String::new();
    let escaped = |path: &Path| path.as_ref().replace('&', "&amp;").replace('<', "&lt;");
    // Writing to a string cannot fail.
    for ObjectMeta { location, size, last_modified, e_tag, .. } in objects {
        let _ = write!(contents, "<Contents><Key>{}</Key><Size>{size}</Size>", escaped(&location));
        let _ = write!(contents, "<LastModified>{}</LastModified>", last_modified.to_rfc3339());
        let _ = write!(contents, "<ETag>{}</ETag></Contents>", quoted(e_tag));
    }
    for directory in directories {
        let _ = write!(contents, "<CommonPrefixes><Prefix>{}/</Prefix></CommonPrefixes>", escaped(&directory));
    }
    Ok(format!("<ListBucketResult><IsTruncated>false</IsTruncated>{contents}</ListBucketResult>"))
}

fn quoted(e_tag: Option<String>) -> String {
    format!("\"{}\"", e_tag.unwrap_or_default().trim_matches('"'))
}

fn parse_range(header: &str) -> Option<GetRange> {
    Some(match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", length) => GetRange::Suffix(length.parse().ok()?),
        (first, "") => GetRange::Offset(first.parse().ok()?),
        (first, last) => GetRange::Bounded(first.parse().ok()?..last.parse::<u64>().ok()?.saturating_add(1)),
    })
}

fn status(error: &object_store::Error) -> StatusCode {
    if matches!(error, object_store::Error::NotFound { .. }) { StatusCode::NOT_FOUND } else { StatusCode::INTERNAL_SERVER_ERROR }
}

#[cfg(test)]
mod tests {
    use object_store::ObjectStoreExt as _;
    use object_store::memory::InMemory;

    use super::*;

    #[tokio::test]
    async fn an_s3_client_reads_and_lists() {
        let store: Store = Arc::new(InMemory::new());
        for key in ["log/1", "log/2&3", "other"] {
            store.put(&Path::parse(key).unwrap(), "0123456789".into()).await.unwrap();
        }
        let endpoint = S3Endpoint::start(store).await.unwrap();
        let client = endpoint.client().unwrap();
        let first = Path::from("log/1");
        assert_eq!(client.head(&first).await.unwrap().size, 10);
        for (range, expected) in [(None, "0123456789"), (Some(GetRange::Bounded(2..5)), "234"), (Some(GetRange::Suffix(2)), "89")]
        {
            let found = client.get_opts(&first, GetOptions { range, ..GetOptions::default() }).await.unwrap();
            assert_eq!(found.bytes().await.unwrap(), expected);
        }
        assert!(matches!(client.head(&Path::from("none")).await, Err(object_store::Error::NotFound { .. })));
        let listed: Vec<ObjectMeta> = client.list_with_offset(Some(&Path::from("log")), &first).try_collect().await.unwrap();
        assert_eq!(listed.iter().map(|object| object.location.as_ref()).collect::<Vec<&str>>(), ["log/2&3"]);
        assert_eq!(listed[0].e_tag, client.head(&listed[0].location).await.unwrap().e_tag);
        let top = client.list_with_delimiter(None).await.unwrap();
        assert_eq!((top.objects.len(), top.common_prefixes), (1, vec![Path::from("log")]));
    }
}
