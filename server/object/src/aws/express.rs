//! Directory buckets (S3 Express One Zone), whose names end like `--usw2-az1--x-s3`.

use async_trait::async_trait;
use flightcache_proto::ErrorKind;
use object_store::aws::AwsAuthorizer;
use object_store::client::{HttpClient, HttpConnector, HttpError, HttpRequest, HttpRequestBody, HttpResponse, HttpService};
use object_store::{ClientOptions, CredentialProvider as _};

use super::renewal::RenewedKeys;
use crate::transport::{Failure, Transport};

fn zone_of(bucket: &str) -> Option<&str> {
    let base = bucket.strip_suffix("--x-s3").or_else(|| bucket.strip_suffix("--xa-s3"))?;
    Some(base.rsplit_once("--")?.1)
}

pub(crate) fn is_directory_bucket(bucket: &str) -> bool {
    zone_of(bucket).is_some()
}

/// Returns the region of a directory bucket, from the zone id in its name. For example, `apne1-az4` is in `ap-northeast-1`.
pub(super) fn region_of_zone(bucket: &str) -> Option<String> {
    let (area, rest) = zone_of(bucket)?.split('-').next()?.split_at_checked(2)?;
    let (directions, number) = rest.split_at(rest.find(|c: char| c.is_ascii_digit())?);
    let direction = |letter| ["north", "south", "east", "west", "central"].into_iter().find(|name| name.starts_with(letter));
    Some(format!("{area}-{}-{number}", directions.chars().map(direction).collect::<Option<String>>()?))
}

/// An HTTP service that sends `CreateSession` to the source's custom endpoint. `object_store` always addresses that request to
/// the public AWS endpoint.
#[derive(Clone, Debug)]
pub(super) struct SessionAtEndpoint {
    url: String,
    region: String,
    keys: RenewedKeys,
    transport: Transport,
}

impl SessionAtEndpoint {
    pub(super) fn new(url: &str, region: &str, keys: RenewedKeys, transport: Transport) -> Self {
        Self { url: url.to_owned(), region: region.to_owned(), keys, transport }
    }
}

#[async_trait]
impl HttpService for SessionAtEndpoint {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if request.uri().query() == Some("session") {
            let invalid = |message: String| Failure::new(ErrorKind::InvalidRequest, message);
            let keys = self.keys.get_credential().await.map_err(|error| invalid(error.to_string()))?;
            request = HttpRequest::new(HttpRequestBody::empty());
            *request.uri_mut() = self.url.parse().map_err(|_| invalid("the endpoint is no URL".to_owned()))?;
            AwsAuthorizer::new(&keys, "s3", &self.region).authorize(&mut request, None);
        }
        self.transport.call(request).await
    }
}

impl HttpConnector for SessionAtEndpoint {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zone_names_its_region() {
        for (zone, region) in [("use1-az4", "us-east-1"), ("apne1-az1", "ap-northeast-1"), ("euc1-az2", "eu-central-1")] {
            assert_eq!(region_of_zone(&format!("lake--{zone}--x-s3")).as_deref(), Some(region));
        }
        assert_eq!(["lake", "lake--x-s3", "lake--usq1-az1--x-s3"].map(region_of_zone), [None, None, None]);
    }
}
