//! Why a request failed: a kind, the service's code and message, and what to check.

use std::error::Error as StdError;
use std::time::Duration;

use flightcache_proto::{Error, ErrorKind};
use http::{StatusCode, Uri};
use http_body_util::BodyExt as _;
use object_store::client::{HttpError, HttpErrorKind, HttpResponse};
use quick_xml::events::Event;
use serde_json::Value;

use super::redact::Secrets;
use crate::url::Cloud;

/// Number of bytes after which reading the body of an error response stops. `BODY_TIMEOUT` limits the time.
const MAX_BODY_BYTES: usize = 64 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_REGION_BYTES: usize = 32;

/// The reason why a request failed.
///
/// It is passed through the errors of `object_store` as their innermost source. Its message contains no secret, and does not
/// name the object.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub kind: ErrorKind,
    pub(crate) message: String,
    /// Whether the same request may succeed if it is retried.
    pub(super) is_transient: bool,
    /// Minimum delay before a retry.
    pub(super) retry_after: Duration,
    /// The status of the response, if there was one.
    pub status: Option<StatusCode>,
    /// The region that S3 says the bucket is in.
    pub(crate) region: Option<String>,
    /// Whether the store rejected the credentials as expired or wrong, so that renewed credentials may succeed.
    pub(crate) has_invalid_credentials: bool,
    /// The response's error code, such as `AccessDenied`.
    pub(crate) code: String,
    /// The store's original error text, if the failure is "object not found". If the request was a listing, the error is
    /// rebuilt from this text with advice that suits a listing.
    pub(crate) of_missing_object: Option<String>,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::new(error.kind, error.message)
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::new(failure.kind, failure.message)
    }
}

impl From<Failure> for HttpError {
    fn from(failure: Failure) -> Self {
        // `object_store` does not retry errors of this kind.
        Self::new(HttpErrorKind::Unknown, failure)
    }
}

impl From<Failure> for object_store::Error {
    fn from(failure: Failure) -> Self {
        Self::Generic { store: "object", source: Box::new(failure) }
    }
}

impl Failure {
    pub(crate) fn new(kind: ErrorKind, message: String) -> Self {
        Self {
            kind,
            message,
            is_transient: false,
            retry_after: Duration::ZERO,
            status: None,
            region: None,
            has_invalid_credentials: false,
            code: String::new(),
            of_missing_object: None,
        }
    }

    pub(crate) fn find<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a Self> {
        causes(error).find_map(|cause| cause.downcast_ref())
    }

    pub(super) fn is_throttling(&self) -> bool {
        matches!(self.status, Some(StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS))
    }

    /// Returns a copy of this failure to report to other requests. The store's message is removed, because it may name an
    /// object that their callers may not read.
    pub(super) fn for_others(&self) -> Self {
        match self.status {
            Some(status) => Self { message: format!("the store is down: it responds with {status}"), ..self.clone() },
            None => self.clone(),
        }
    }

    pub(super) fn not_responding(cloud: Cloud) -> Self {
        let message = format!("{cloud} does not respond, and requests have timed out; check the endpoint and the network");
        Self { is_transient: true, ..Self::new(ErrorKind::Unavailable, message) }
    }

    pub(super) fn left_to_others(cloud: Cloud, was_reached: bool) -> Self {
        let message = if was_reached {
            format!("{cloud} is unavailable to this node; other nodes reach it")
        } else {
            format!("{cloud} has been unavailable since this node started; other nodes may have the data cached")
        };
        Self { is_transient: true, ..Self::new(ErrorKind::Unavailable, message) }
    }

    pub(super) fn plain_http(cloud: Cloud) -> Self {
        let variable = cloud.variable_prefix();
        let message = format!(
            "the endpoint is http://, which is not encrypted; use https://, or set {variable}ALLOW_HTTP=true or the source's option allow_http"
        );
        Self::new(ErrorKind::InvalidRequest, message)
    }

    pub(super) fn silent(service: impl std::fmt::Display, time: Duration) -> Self {
        let message =
            format!("{service} timed out, with no response for {:.1} s; check the endpoint and the network", time.as_secs_f64());
        Self { is_transient: true, ..Self::new(ErrorKind::Unavailable, message) }
    }

    /// Creates the failure for a request that got no response.
    pub(super) fn unreached(service: &str, uri: &Uri, error: &HttpError) -> Self {
        if let Some(failure) = Self::find(error) {
            return failure.clone();
        }
        let cause = root_cause(error);
        let is_certificate = cause.contains("certificate");
        // The TLS library reports this error when the server responds in plain HTTP.
        let is_plain = cause.contains("InvalidContentType");
        let advice = if is_certificate {
            "for a private authority set the source's option ca_bundle, or AWS_CA_BUNDLE"
        } else if is_plain {
            "the port does not speak TLS, so the endpoint may be http://"
        } else {
            "check the endpoint, the network, and the proxy if proxy_url, HTTPS_PROXY or HTTP_PROXY names one"
        };
        let host = uri.authority().and_then(|authority| authority.as_str().rsplit('@').next()).unwrap_or_default();
        let message = format!("{service} at {host} cannot be reached: {cause}; {advice}");
        Self { is_transient: !is_certificate && !is_plain, ..Self::new(ErrorKind::Unavailable, message) }
    }

    /// Creates a failure from a store's error response to a read or a listing.
    pub(super) async fn of_store(cloud: Cloud, response: HttpResponse, secrets: &Secrets) -> Self {
        Self::of_response(cloud, response, secrets, classify).await
    }

    /// Creates a failure from a store's error response to a write or a delete.
    pub(super) async fn of_write(cloud: Cloud, response: HttpResponse, secrets: &Secrets) -> Self {
        Self::of_response(cloud, response, secrets, classify_write).await
    }

    async fn of_response(cloud: Cloud, response: HttpResponse, secrets: &Secrets, classify: Classifier) -> Self {
        let (head, body) = response.into_parts();
        let refusal = Refusal::read(&head, &error_body(body).await, secrets);
        let (kind, advice) = classify(cloud, &refusal);
        let says = refusal.sentence(&cloud.to_string());
        let of_missing_object = (kind == ErrorKind::NotFound && advice.is_empty()).then(|| says.clone());
        let message = match (kind, advice) {
            (ErrorKind::Changed, "") => "the object was overwritten while it was read".to_owned(),
            (ErrorKind::NotFound, "") => format!("no such object; {says}"),
            (_, "") => says,
            (_, advice) => format!("{says}; {advice}"),
        };
        Self {
            is_transient: kind == ErrorKind::Unavailable && refusal.is_transient(),
            status: Some(head.status),
            has_invalid_credentials: matches!(
                refusal.code.as_str(),
                "ExpiredToken" | "TokenRefreshRequired" | "InvalidToken" | "InvalidAccessKeyId" | "SignatureDoesNotMatch"
            ),
            region: refusal.region.filter(|_| matches!(head.status.as_u16(), 300..=403)),
            code: refusal.code,
            of_missing_object,
            ..Self::new(kind, message)
        }
    }

    /// Creates a failure from the error response of a service that issues credentials.
    pub(super) fn of_token_service(service: &str, head: &http::response::Parts, body: &[u8], secrets: &Secrets) -> Self {
        let refusal = Refusal::read(head, body, secrets);
        let kind = if refusal.is_transient() { ErrorKind::Unavailable } else { ErrorKind::Denied };
        Self { status: Some(head.status), ..Self::new(kind, refusal.sentence(service)) }
    }
}

/// Reads the body of an error response, up to the size and time limits, and returns what has arrived.
pub(super) async fn error_body(mut body: object_store::client::HttpResponseBody) -> Vec<u8> {
    let mut bytes = Vec::new();
    let read = async {
        while bytes.len() < MAX_BODY_BYTES
            && let Some(Ok(frame)) = body.frame().await
        {
            bytes.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
        }
    };
    // A timeout is ignored, because the status alone is enough to report the error.
    let _ = tokio::time::timeout(BODY_TIMEOUT, read).await;
    bytes
}

/// The fields that are extracted from an error response. The rest of the body is never reported, because S3 echoes tokens and
/// canonical requests in it.
struct Refusal {
    status: StatusCode,
    code: String,
    message: String,
    region: Option<String>,
}

impl Refusal {
    fn read(head: &http::response::Parts, body: &[u8], secrets: &Secrets) -> Self {
        let (code, message) = code_and_message(head, body);
        // Validate the region, because it becomes part of a host name.
        let is_region = |region: &String| {
            (1..=MAX_REGION_BYTES).contains(&region.len())
                && region.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        Self {
            status: head.status,
            code: secrets.redact(&code),
            // Azure adds the request's id and time on further lines.
            message: secrets.redact_before(&message, "\nRequestId:").trim_end_matches('.').to_owned(),
            region: header(head, "x-amz-bucket-region").or_else(|| xml_field(body, "Region")).filter(is_region),
        }
    }

    fn is_transient(&self) -> bool {
        matches!(self.status.as_u16(), 408 | 429 | 500 | 502..)
            || matches!(self.code.as_str(), "ConditionalRequestConflict" | "OperationAborted")
            || matches!(self.code.as_str(), "RequestTimeout" | "Throttling" | "KMS.ThrottlingException" | "IDPCommunicationError")
    }

    fn sentence(&self, service: &str) -> String {
        let code = if self.code.is_empty() { self.status.canonical_reason().unwrap_or("an error") } else { &self.code };
        let colon = if self.message.is_empty() { "" } else { ": " };
        format!("{service} says {code} ({}){colon}{}", self.status.as_u16(), self.message)
    }
}

/// Extracts the error code and message from a response's XML, JSON or headers. Either may be empty, and secrets are not yet
/// masked.
pub(super) fn code_and_message(head: &http::response::Parts, body: &[u8]) -> (String, String) {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    let in_json = |pointers: &[&str]| pointers.iter().find_map(|pointer| Some(json.pointer(pointer)?.as_str()?.to_owned()));
    let code = xml_field(body, "Code");
    let code = code.or_else(|| in_json(&["/error", "/error/type", "/error/status", "/error/code", "/__type", "/Code", "/code"]));
    let code = code.or_else(|| header(head, "x-ms-error-code")).or_else(|| header(head, "x-amzn-errortype"));
    // AWS may put a namespace before the code, and a URL after it.
    let code = code.as_deref().and_then(|code| code.split(':').next()?.rsplit('#').next());
    // GCS has the cause in `Details`.
    let message = xml_field(body, "Details").or_else(|| xml_field(body, "Message"));
    let message = message.or_else(|| in_json(&["/error_description", "/error/message", "/Message", "/message"]));
    (code.unwrap_or_default().to_owned(), message.unwrap_or_default())
}

fn header(head: &http::response::Parts, name: &str) -> Option<String> {
    Some(head.headers.get(name)?.to_str().ok()?.to_owned())
}

/// Returns the text of the first XML element called `name`. The document may be truncated after that element.
pub(super) fn xml_field(xml: &[u8], name: &str) -> Option<String> {
    let mut reader = quick_xml::Reader::from_reader(xml);
    loop {
        match reader.read_event().ok()? {
            Event::Start(start) if start.local_name().as_ref() == name => {
                let text = reader.read_text(start.name()).ok()?;
                return Some(quick_xml::escape::unescape(&text).map_or_else(|_| text.to_string(), String::from));
            }
            Event::Eof => return None,
            _ => {}
        }
    }
}

type Classifier = fn(Cloud, &Refusal) -> (ErrorKind, &'static str);

fn classify_write(cloud: Cloud, refusal: &Refusal) -> (ErrorKind, &'static str) {
    match (refusal.status.as_u16(), refusal.code.as_str()) {
        (304, _) | (412, "" | "PreconditionFailed" | "ConditionNotMet") | (409, "BlobAlreadyExists") => {
            (ErrorKind::Changed, "the object already exists")
        }
        (412, _) => (ErrorKind::Denied, "check the object's lease and the bucket's policies"),
        (_, "InvalidBlockList") => (ErrorKind::Changed, "another writer has written the object meanwhile"),
        (_, "NoSuchUpload") => (ErrorKind::NotFound, "the upload was aborted, perhaps by a lifecycle rule"),
        (status, code) if status == 413 || status == 507 || code.contains("Quota") || code == "EntityTooLarge" => {
            (ErrorKind::ResourceExhausted, "check the store's quota, free space and limits")
        }
        (403, "" | "AccessDenied" | "AuthorizationPermissionMismatch") => (
            ErrorKind::Denied,
            match cloud {
                Cloud::S3 => {
                    "check that the credentials have s3:PutObject, s3:AbortMultipartUpload and s3:DeleteObject, and kms:GenerateDataKey for a KMS key"
                }
                Cloud::Gcs => "check that the credentials have the role Storage Object User",
                Cloud::Azure => {
                    "check that the SAS may write and delete, or that the identity has the role Storage Blob Data Contributor"
                }
            },
        ),
        _ => classify(cloud, refusal),
    }
}

/// Returns the error kind of an error response, and advice on what to check.
fn classify(cloud: Cloud, refusal: &Refusal) -> (ErrorKind, &'static str) {
    use ErrorKind::{Changed, Denied, InvalidRequest, NotFound, Unavailable, Unsupported};
    let message = refusal.message.to_ascii_lowercase();
    match (refusal.status.as_u16(), refusal.code.as_str()) {
        (429 | 503, _) => (Unavailable, "the store is overloaded or down"),
        _ if refusal.is_transient() => (Unavailable, "check the store's health"),
        (_, "NoSuchBucket" | "ContainerNotFound") => (NotFound, "check the name of the bucket or container, and the endpoint"),
        (404, _) => (NotFound, ""),
        (412, _) => (Changed, ""),
        // The object is shorter than its metadata or a listing said.
        (416, _) => (Unavailable, ""),
        (_, "ExpiredToken" | "TokenRefreshRequired") => {
            (Denied, "the credentials have expired: renew them, or use a profile or a role, which are renewed")
        }
        (_, "InvalidToken") => (Denied, "check that the session token belongs to the access key"),
        (_, "InvalidAccessKeyId") => (Denied, "check the access key id, and that it belongs to this endpoint"),
        (_, "SignatureDoesNotMatch") => (Denied, "check the secret access key"),
        (_, "RequestTimeTooSkewed") => (Denied, "check this host's clock"),
        (_, "InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated") => {
            (Denied, "the object is archived: restore it first")
        }
        (_, "UserProjectMissing") => (Denied, "the bucket is requester pays, which is supported on S3 only"),
        (_, code) if code.starts_with("KMS.") || message.contains("kms:") || message.contains("kms key") => {
            (Denied, "check that the object's KMS key is enabled, and that the credentials have kms:Decrypt for it")
        }
        (400, _) if message.contains("server side encryption") => {
            (Denied, "check the source's options server_side_encryption and sse_customer_key_base64")
        }
        (300..=399, _) | (400, "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException") => {
            (InvalidRequest, "check the source's region and endpoint")
        }
        (407, _) => (Denied, "check the proxy's user name and password"),
        (401 | 403, _) => (
            Denied,
            match cloud {
                Cloud::S3 => {
                    "check that the credentials have s3:GetObject and s3:ListBucket, and whether the bucket is requester pays"
                }
                Cloud::Gcs => "check the credentials, and that they have storage.objects.get and storage.objects.list",
                Cloud::Azure => "check the key or SAS, or that the identity has the role Storage Blob Data Reader",
            },
        ),
        (501, _) => (Unsupported, "check that the endpoint is an object store of this kind"),
        _ => (InvalidRequest, "check the source's endpoint and options"),
    }
}

fn causes<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

/// Formats the innermost cause of `error` as one line of bounded length.
pub(super) fn root_cause(error: &(dyn StdError + 'static)) -> String {
    Secrets::default().redact(&causes(error).last().map_or_default(ToString::to_string))
}

/// Formats `error` and its causes as one line of bounded length, omitting repeated causes.
pub(crate) fn describe(error: &(dyn StdError + 'static)) -> String {
    let mut text = String::new();
    for cause in causes(error).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = if text.is_empty() { cause } else { format!("{text}: {cause}") };
        }
    }
    Secrets::default().redact(&text)
}
