//! Signs requests with AWS Signature Version 4.

use std::sync::Arc;

use flightcache_object::api::Sign;
use flightcache_object::aws::{are_well_formed, credentials_error, default_credentials, default_region, fits_a_header};
use flightcache_proto::{Error, ErrorKind, Result};
use http::header::AUTHORIZATION;
use object_store::aws::{AwsAuthorizer, AwsCredential, AwsCredentialProvider};
use object_store::client::HttpRequest;
use url::Url;

use super::secret::SecretSource;
use super::settings::CatalogSettings;

/// The header to which Iceberg's clients move a bearer token when the signature occupies `Authorization`.
const RELOCATED_AUTHORIZATION: &str = "original-authorization";

pub(super) struct Signer {
    service: String,
    region: String,
    keys: Keys,
}

enum Keys {
    Configured {
        key_id: String,
        secret: SecretSource,
        token: Option<String>,
    },
    /// Credentials that are found as for S3: in `AWS_*` variables, in a profile, by web identity, or by the role of the container
    /// or instance.
    Environment(AwsCredentialProvider),
}

/// Returns the region from the settings, or else from an AWS host name, or else from the environment.
pub(super) fn region(settings: &CatalogSettings) -> Option<String> {
    let of_host = || region_of_host(Url::parse(settings.uri.as_deref()?).ok()?.host_str()?);
    settings.region.clone().or_else(of_host).or_else(default_region).filter(|region| fits_a_header(region))
}

fn region_of_host(host: &str) -> Option<String> {
    let labels = host.trim_end_matches(".cn").strip_suffix(".amazonaws.com")?.trim_end_matches(".vpce");
    labels.rsplit_once('.').map(|(_, region)| region.to_owned())
}

impl Signer {
    /// Creates a signer without making any request. Without a region, it signs for `us-east-1`, as the S3 store does.
    pub(super) fn new(settings: &CatalogSettings, service: &str) -> Result<Self> {
        let secret = SecretSource::new(settings.secret_access_key.as_ref(), settings.secret_access_key_file.as_deref())?;
        let keys = if let Some((key_id, secret)) = settings.access_key_id.clone().zip(secret) {
            Keys::Configured { key_id, secret, token: settings.session_token.clone().map(|token| token.0) }
        } else {
            Keys::Environment(default_credentials().map_err(|e| Error::invalid(format!("AWS credentials: {e}")))?)
        };
        Ok(Self { service: service.to_owned(), region: region(settings).unwrap_or_else(|| "us-east-1".to_owned()), keys })
    }
}

impl Sign for Signer {
    async fn sign(&self, request: &mut HttpRequest) -> Result<()> {
        let keys = match &self.keys {
            Keys::Configured { key_id, secret, token } => {
                Arc::new(AwsCredential { key_id: key_id.clone(), secret_key: secret.read().await?, token: token.clone() })
            }
            Keys::Environment(provider) => provider.get_credential().await.map_err(|error| credentials_error(&error))?,
        };
        if !are_well_formed(&keys) {
            return Err(Error::new(ErrorKind::Denied, "the AWS access key id or session token has an invalid character"));
        }
        if let Some(bearer) = request.headers_mut().remove(AUTHORIZATION) {
            request.headers_mut().insert(RELOCATED_AUTHORIZATION, bearer);
        }
        AwsAuthorizer::new(&keys, &self.service, &self.region).authorize(request, None);
        // The HTTP client derives `Host` from the URL, and HTTP/2 uses `:authority` instead.
        request.headers_mut().remove(http::header::HOST);
        if let Some(token) = request.headers_mut().get_mut("x-amz-security-token") {
            token.set_sensitive(true);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_of_aws_name_their_region() {
        for (host, region) in [
            ("s3tables.eu-west-1.amazonaws.com", Some("eu-west-1")),
            ("glue.cn-north-1.amazonaws.com.cn", Some("cn-north-1")),
            ("vpce-1.glue.us-east-2.vpce.amazonaws.com", Some("us-east-2")),
            ("glue.amazonaws.com", None),
            ("catalog.example", None),
        ] {
            assert_eq!(region_of_host(host).as_deref(), region);
        }
    }
}
