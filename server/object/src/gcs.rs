//! Google Cloud Storage, by `object_store`.

mod store;

use std::sync::Arc;

use flightcache_base::telemetry::metrics::Metrics;
use object_store::StaticCredentialProvider;
use object_store::gcp::{GcpCredential, GoogleCloudStorageBuilder, GoogleConfigKey as Key};
use object_store::{ClientConfigKey, RetryConfig};

use self::store::GcsStore;
use super::options::{Options, SourceConfig, check_endpoint, variables};
use super::transport::{BoundedCredentials, TokenService, Transport, describe};
use super::url::Cloud;

const CREDENTIALS: [Key; 4] = [Key::ServiceAccount, Key::ServiceAccountKey, Key::ApplicationCredentials, Key::SkipSignature];
/// Where `gcloud auth application-default login` saves credentials, below the home directory.
const GCLOUD_CREDENTIALS: &str = ".config/gcloud/application_default_credentials.json";

/// Creates the store and the transport of a GCS source. Sends no request.
pub(super) fn open(source: &SourceConfig<'_>, bucket: &str, metrics: &Metrics) -> Result<(GcsStore, Transport), String> {
    let variables = variables();
    let mut options = Options::<Key>::read(Cloud::Gcs, source.options, &[], &variables)?;
    if let Some(path) = variables.get("SERVICE_ACCOUNT").filter(|_| options.inherited(Key::ServiceAccountKey).is_none()) {
        options.inherited_default(Key::ServiceAccount, path);
    }
    options.own_group_wins(&CREDENTIALS);
    // Allow HTTP by default, as `object_store` does: only an emulator has an http:// URL.
    options.inherited_default(Key::Client(ClientConfigKey::AllowHttp), "true");
    if let Some(url) = base_url_in_own_key(&options) {
        options.own_default(Key::BaseUrl, &url);
    }
    check_endpoint(options.get(Key::BaseUrl))?;
    let client = options.client(|key| if let Key::Client(key) = key { Some(key) } else { None }, None)?;
    let transport = Transport::new(Cloud::Gcs, &client, source.timeout, source.retries, metrics)?;
    // Read the key file here, because `object_store` accepts only plain UTF-8. A missing file, or a key given together with a
    // file, is still left for `object_store` to report.
    let of_file = options.get(Key::ServiceAccount).filter(|_| options.get(Key::ServiceAccountKey).is_none()).and_then(read_key);
    let builder = options.iter().fold(GoogleCloudStorageBuilder::new(), |builder, (key, value)| match (key, &of_file) {
        (Key::ServiceAccount, Some(text)) => builder.with_service_account_key(text),
        _ => builder.with_config(key, value),
    });
    let builder = builder.with_bucket_name(bucket);
    let builder = if options.is_on(Key::SkipSignature) {
        // Without explicit credentials, `object_store` would load the default credentials, which might fail.
        builder.with_credentials(Arc::new(StaticCredentialProvider::new(GcpCredential { bearer: String::new() })))
    } else {
        // `object_store` resolves credentials only while building a store, so this store is built just for its credential
        // provider.
        let issuer = builder.clone().with_http_connector(TokenService::new(&client.options));
        let issuer = issuer.with_retry(RetryConfig { max_retries: 2, ..RetryConfig::default() }).build();
        let issuer = issuer.map_err(|error| credentials_error(&error))?;
        let has_gcloud = variables.get("HOME").is_some_and(|home| std::path::Path::new(home).join(GCLOUD_CREDENTIALS).exists());
        let is_configured = has_gcloud || CREDENTIALS[..3].iter().any(|key| options.get(*key).is_some());
        builder.with_credentials(Arc::new(BoundedCredentials::new(issuer.credentials(), Cloud::Gcs, is_configured)))
    };
    let store = GcsStore::new(builder.with_retry(transport.resumption()).with_http_connector(transport.clone()));
    Ok((store.map_err(|error| credentials_error(&error))?, transport))
}

fn read_key(path: &str) -> Option<String> {
    std::fs::read(path).and_then(flightcache_proto::saved::text).ok()
}

/// Returns the `gcs_base_url` in the source's own service account key. An emulator's key sets it, and it counts as the source's
/// own endpoint.
fn base_url_in_own_key(options: &Options<Key>) -> Option<String> {
    let of_file = || read_key(options.own(Key::ServiceAccount)?);
    let key = options.own(Key::ServiceAccountKey).map(str::to_owned).or_else(of_file)?;
    Some(serde_json::from_str::<serde_json::Value>(&key).ok()?.get("gcs_base_url")?.as_str()?.to_owned())
}

/// Describes a credentials error without secrets. The JSON parser's messages quote values from the key, so quoted text is cut
/// off.
fn credentials_error(error: &object_store::Error) -> String {
    let text = describe(error);
    if text.contains("unknown variant") {
        return "the GCS credentials are of a type that is not supported; use a service account's key, gcloud's login, or the metadata server"
            .to_owned();
    }
    format!("the GCS credentials cannot be read: {}", text.split('"').next().unwrap_or_default())
}
