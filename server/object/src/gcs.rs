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

/// Makes no request.
pub(super) fn open(source: &SourceConfig<'_>, bucket: &str, metrics: &Metrics) -> Result<(GcsStore, Transport), String> {
    let variables = variables();
    let mut options = Options::<Key>::read(Cloud::Gcs, source.options, &[], &variables)?;
    if let Some(path) = variables.get("SERVICE_ACCOUNT").filter(|_| options.inherited(Key::ServiceAccountKey).is_none()) {
        options.inherited_default(Key::ServiceAccount, path);
    }
    options.own_group_wins(&CREDENTIALS);
    // As the library has it: only an emulator's URL is http://.
    options.inherited_default(Key::Client(ClientConfigKey::AllowHttp), "true");
    if let Some(url) = base_url_in_own_key(&options) {
        options.own_default(Key::BaseUrl, &url);
    }
    check_endpoint(options.get(Key::BaseUrl))?;
    let client = options.client(|key| if let Key::Client(key) = key { Some(key) } else { None }, None)?;
    let transport = Transport::new(Cloud::Gcs, &client, source.timeout, source.retries, metrics)?;
    // The library reads a key's file only as plain UTF-8. It still reports a missing file, and a key beside a file.
    let of_file = options.get(Key::ServiceAccount).filter(|_| options.get(Key::ServiceAccountKey).is_none()).and_then(read_key);
    let builder = options.iter().fold(GoogleCloudStorageBuilder::new(), |builder, (key, value)| match (key, &of_file) {
        (Key::ServiceAccount, Some(text)) => builder.with_service_account_key(text),
        _ => builder.with_config(key, value),
    });
    let builder = builder.with_bucket_name(bucket);
    let builder = if options.is_on(Key::SkipSignature) {
        // Without any, the library would read the default credentials, and might fail on them.
        builder.with_credentials(Arc::new(StaticCredentialProvider::new(GcpCredential { bearer: String::new() })))
    } else {
        // The library finds credentials only as part of a store. This one is never asked for an object.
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

/// An emulator's key names its URL. That is the source's own endpoint too.
fn base_url_in_own_key(options: &Options<Key>) -> Option<String> {
    let of_file = || read_key(options.own(Key::ServiceAccount)?);
    let key = options.own(Key::ServiceAccountKey).map(str::to_owned).or_else(of_file)?;
    Some(serde_json::from_str::<serde_json::Value>(&key).ok()?.get("gcs_base_url")?.as_str()?.to_owned())
}

/// The JSON parser quotes values, and a key's values are secrets.
fn credentials_error(error: &object_store::Error) -> String {
    let text = describe(error);
    if text.contains("unknown variant") {
        return "the GCS credentials are of a type that is not supported; use a service account's key, gcloud's login, or the metadata server"
            .to_owned();
    }
    format!("the GCS credentials cannot be read: {}", text.split('"').next().unwrap_or_default())
}
