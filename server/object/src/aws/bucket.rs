//! Builds the `object_store` client of a bucket, and rebuilds it when S3 reports that the bucket is in another region.

use std::sync::Arc;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, AwsCredential};
use parking_lot::Mutex;

use super::express::{SessionAtEndpoint, is_directory_bucket, region_of_zone};
use super::renewal::RenewedKeys;
use super::settings::AwsSettings;
use crate::transport::{Failure, Transport};

/// The region to use if none is configured. S3 reports the region of any bucket in AWS's main partition to a request sent here.
pub(super) const DEFAULT_REGION: &str = "us-east-1";

/// The configuration and state that all clients of a source share, whatever their credentials.
pub(super) struct Bucket {
    template: AmazonS3Builder,
    pub(super) transport: Transport,
    is_express: bool,
    pub(super) has_endpoint: bool,
    /// Whether the store requires all parts of an upload except the last to have the same size.
    pub(super) needs_equal_parts: bool,
    /// The URL of `CreateSession` requests, if this is a directory bucket and the source has a custom endpoint.
    session_url: Option<String>,
    /// The bucket's region, as last known. The lock is held only to read or replace the value.
    region: Mutex<String>,
}

impl Bucket {
    pub(super) fn new(name: &str, settings: &AwsSettings, transport: Transport) -> Self {
        let AwsSettings { options, endpoint, .. } = settings;
        let is_express = options.get(Key::S3Express).map_or(is_directory_bucket(name), |_| options.is_on(Key::S3Express));
        let mut template = AmazonS3Builder::new();
        for (key, value) in options.iter() {
            template = match (key, value) {
                (Key::Endpoint | Key::S3Endpoint | Key::Bucket, _) => template,
                // The AWS command line uses the value `requester`, where `object_store` expects a boolean.
                (Key::RequestPayer, "requester") => template.with_request_payer(true),
                _ => template.with_config(key, value),
            };
        }
        let name = options.own(Key::Bucket).unwrap_or(name);
        template = template.with_bucket_name(name).with_s3_express(is_express).with_retry(transport.resumption());
        if let Some(endpoint) = endpoint {
            template = template.with_endpoint(endpoint);
        }
        let session_url = endpoint.as_deref().filter(|_| is_express).map(|endpoint| {
            let bucket = if options.is_on(Key::VirtualHostedStyleRequest) { "" } else { name };
            format!("{}/{bucket}?session", endpoint.trim_end_matches('/'))
        });
        // A directory bucket's host exists in its own region only, so S3 cannot redirect to it.
        let has_own_region = options.has_own(&[Key::Region, Key::DefaultRegion]);
        let of_zone = (is_express && endpoint.is_none() && !has_own_region).then(|| region_of_zone(name)).flatten();
        let region = of_zone.or_else(|| settings.region.clone()).unwrap_or_else(|| DEFAULT_REGION.to_owned());
        // Recognize Cloudflare R2 by its region `auto`, which works even if a proxy hides the host name.
        let needs_equal_parts =
            region == "auto" || endpoint.as_deref().is_some_and(|url| url.contains(".r2.cloudflarestorage.com"));
        Self {
            template,
            transport,
            is_express,
            has_endpoint: endpoint.is_some(),
            needs_equal_parts,
            session_url,
            region: Mutex::new(region),
        }
    }

    pub(super) fn has_conditional_put(&self) -> bool {
        self.template.get_config_value(&Key::ConditionalPut).is_none_or(|value| value.trim() != "disabled")
    }
}

/// A client that accesses a bucket with one set of credentials.
pub(super) struct Client {
    pub(super) bucket: Arc<Bucket>,
    pub(super) keys: RenewedKeys,
    /// Whether a catalog vended the credentials. Vended credentials sign requests even if the source itself is anonymous.
    is_vended: bool,
    /// The cached client and the region that it was built for. The lock is held while a client is built, which does no I/O.
    built: Mutex<Option<(AmazonS3, String)>>,
}

impl Client {
    pub(super) fn new(bucket: Arc<Bucket>, keys: RenewedKeys, is_vended: bool) -> Self {
        Self { bucket, keys, is_vended, built: Mutex::new(None) }
    }

    pub(super) fn in_region(&self) -> object_store::Result<(AmazonS3, String)> {
        let region = self.bucket.region.lock().clone();
        let mut built = self.built.lock();
        if let Some(built) = built.as_ref().filter(|(_, built_for)| *built_for == region) {
            return Ok(built.clone());
        }
        let Bucket { template, transport, session_url, .. } = &*self.bucket;
        let mut builder = template.clone().with_region(&region).with_credentials(Arc::new(self.keys.clone()));
        if self.is_vended {
            builder = builder.with_skip_signature(false);
        }
        builder = match session_url {
            Some(url) => builder.with_http_connector(SessionAtEndpoint::new(url, &region, self.keys.clone(), transport.clone())),
            None => builder.with_http_connector(transport.clone()),
        };
        Ok(built.insert((builder.build()?, region)).clone())
    }

    /// Runs `operation`, retrying once if S3 reports another region, and once if refused credentials can be replaced.
    pub(super) async fn run<T, F>(&self, operation: impl Fn(AmazonS3) -> F) -> object_store::Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let mut may_move = true;
        let mut may_renew = true;
        loop {
            let (client, region) = self.in_region()?;
            let keys_before = self.keys.latest();
            let error = match operation(client).await {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            let Some(failure) = Failure::find(&error).cloned() else { return Err(error) };
            if let Some(named) = failure.region.filter(|named| may_move && *named != region) {
                may_move = false;
                if std::mem::replace(&mut *self.bucket.region.lock(), named.clone()) != named {
                    flightcache_base::log!(info, from = region, to = named, "a bucket is in another region");
                }
                continue;
            }
            // Also check the status, because a `HEAD` response has no body with an error code. S3 reports an expired token with
            // status 400.
            let is_refusal = failure.has_invalid_credentials || failure.status.is_some_and(|it| matches!(it.as_u16(), 400..=403));
            match keys_before.or_else(|| self.keys.latest()).filter(|_| may_renew && is_refusal) {
                Some(refused) if self.replace_refused(&refused, failure.has_invalid_credentials).await => may_renew = false,
                _ if self.bucket.is_express && failure.code == "AccessDenied" => {
                    let message = format!("{}; a directory bucket needs s3express:CreateSession", failure.message);
                    return Err(Failure::new(failure.kind, message).into());
                }
                _ => return Err(error),
            }
        }
    }

    /// Calls [`RenewedKeys::replace_refused`]. Returns whether the next request will use different credentials.
    async fn replace_refused(&self, refused: &Arc<AwsCredential>, are_invalid: bool) -> bool {
        let are_replaced = self.keys.replace_refused(refused, are_invalid).await;
        let ends_session = self.bucket.is_express && (are_invalid || are_replaced);
        if ends_session {
            // The `object_store` client caches a directory bucket's session, so dropping the client discards the session.
            *self.built.lock() = None;
        }
        are_replaced || ends_session
    }
}
