//! Decides whether a store charges for a request. The rules are from these pages:
//!
//! - S3: "Billing for Amazon S3 error responses", in the user guide.
//! - GCS: "Cloud Storage pricing", under operation charges.
//! - Azure: "Storage Analytics logged operations and status messages".

use flightcache_base::telemetry::store_use::Verb;
use http::{Method, StatusCode};
use object_store::client::HttpRequest;

use crate::url::Cloud;

/// The error codes that S3 does not bill, where the status alone does not decide. The codes of operations that the server never
/// sends are left out. So is `AccessDenied`, which is free only if the caller is outside the organization of the bucket's owner.
const FREE_S3_CODES: &str = "AccountProblem AuthorizationHeaderMalformed AuthorizationQueryParametersError \
    ConnectionClosedByRequester DeviceNotActiveError EndpointNotFound ExpiredToken IllegalLocationConstraintException \
    IncorrectEndpoint InvalidAccessKeyId InvalidArgument InvalidBucketOwnerAWSAccountID InvalidBucketState InvalidDigest \
    InvalidEncryptionAlgorithmError InvalidHostHeader InvalidHttpMethod InvalidPayer InvalidRequest InvalidSecurity \
    InvalidSessionException InvalidSignature InvalidStorageClass InvalidTag InvalidToken InvalidURI KeyTooLongError \
    KMS.DisabledException KMS.InvalidKeyUsageException KMS.KMSInvalidStateException KMS.NotFoundException \
    LambdaInvalidResponse LambdaInvocationFailed LambdaNotFound LambdaPermissionError MalformedXML MetadataTooLarge \
    MissingAuthenticationToken MissingRequestBodyError MissingSecurityHeader NoSuchUpload NoTransformationDefined \
    NotDeviceOwnerError NotSignedUp OperationAborted RequestHeaderSectionTooLarge RequestTimeTooSkewed ResponseInterrupted \
    SignatureDoesNotMatch TokenCodeInvalidError UnauthorizedAccessError UnexpectedContent UnexpectedIPError UnsupportedArgument \
    UnsupportedSignature ValidationError";

/// Returns the class of operation that a store bills `request` as.
pub(super) fn verb_of(request: &HttpRequest) -> Verb {
    let has = |parameters: &[&str]| request.uri().query().unwrap_or_default().split('&').any(|part| parameters.contains(&part));
    match *request.method() {
        Method::GET if has(&["list-type=2", "comp=list"]) => Verb::List,
        Method::GET | Method::HEAD => Verb::Read,
        Method::DELETE => Verb::Delete,
        Method::POST if has(&["delete", "delete=", "comp=batch"]) => Verb::Delete,
        _ => Verb::Write,
    }
}

/// Returns whether a request is free because of its response. `code` is the response's error code, or empty.
pub(super) fn is_free(cloud: Cloud, status: StatusCode, code: &str) -> bool {
    match (cloud, status.as_u16(), code) {
        // A response to HEAD has no code. A 400 without one counts as free, as most of them are.
        (_, 500.., _) | (Cloud::Gcs, 307 | 400.., _) | (Cloud::S3, 301 | 307 | 405 | 411 | 416, _) | (Cloud::S3, 400, "") => true,
        (Cloud::S3, 400.., code) => FREE_S3_CODES.split(' ').any(|free| free == code),
        // Azure does not bill the anonymous requests that it denies.
        (Cloud::Azure, _, code) => matches!(code, "NoAuthenticationInformation" | "PublicAccessNotPermitted"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cloud_waives_what_its_documentation_lists() {
        // The columns are S3, GCS and Azure.
        let cases = [
            (200, "", [false, false, false]),
            (304, "", [false, false, false]),
            (301, "PermanentRedirect", [true, false, false]),
            (307, "", [true, true, false]),
            (400, "", [true, true, false]),
            (400, "ExpiredToken", [true, true, false]),
            (400, "KMS.DisabledException", [true, true, false]),
            (400, "RequestTimeout", [false, true, false]),
            (400, "EntityTooSmall", [false, true, false]),
            (401, "NoAuthenticationInformation", [false, true, true]),
            (403, "", [false, true, false]),
            (403, "AccessDenied", [false, true, false]),
            (403, "SignatureDoesNotMatch", [true, true, false]),
            (404, "NoSuchKey", [false, true, false]),
            (404, "NoSuchUpload", [true, true, false]),
            (409, "OperationAborted", [true, true, false]),
            (409, "ConditionalRequestConflict", [false, true, false]),
            (412, "PreconditionFailed", [false, true, false]),
            (416, "InvalidRange", [true, true, false]),
            (429, "", [false, true, false]),
            (503, "SlowDown", [true, true, true]),
        ];
        for (status, code, expected) in cases {
            let status = StatusCode::from_u16(status).unwrap();
            assert_eq!(
                [Cloud::S3, Cloud::Gcs, Cloud::Azure].map(|cloud| is_free(cloud, status, code)),
                expected,
                "{status} {code}"
            );
        }
    }
}
