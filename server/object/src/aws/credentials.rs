//! Finds AWS credentials as other AWS tools do, with the default provider chain of `aws-config`. The chain reads the
//! environment variables, overridden by the source's options.
//!
//! The chain is rebuilt for each renewal, so changed profile files and a new `aws sso login` take effect without a restart.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use aws_config::profile::ProfileSet;
use aws_config::sts::AssumeRoleProvider;
use aws_config::{BehaviorVersion, Region, SdkConfig};
use aws_credential_types::Credentials;
use aws_credential_types::provider::ProvideCredentials as _;
use aws_credential_types::provider::error::CredentialsError;
use aws_types::os_shim_internal::Env;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::FutureExt as _;
use http::Uri;
use object_store::aws::{AmazonS3ConfigKey as Key, AwsCredential};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::instrument::WithSubscriber as _;

use super::bucket::DEFAULT_REGION;
use super::http_client::{CONTAINER_STAND_IN, CredentialClient, Outcome, SSO_ADVICE};
use super::renewal::{ExpiringKeys, RenewedKeys, are_well_formed};
use super::settings::{AwsSettings, EXTERNAL_ID, KEYS, PROFILE, profiles};
use crate::options::Variables;
use crate::transport::{CREDENTIALS_TIMEOUT, Failure, TokenService, describe};
use crate::url::Cloud;

const SESSION_NAME: &str = "flightcache";
/// Maximum time for one run of the AWS credential provider chain. If a renewal times out earlier, the run continues, and later
/// renewals wait for it. Starting new runs would pile up processes, because the SDK never kills a `credential_process`.
const MAX_SEARCH_TIME: Duration = Duration::from_mins(5);
/// The text that identifies a `credential_process` in the SDK's error messages.
const PROCESS: &str = "external process";
const WEB_IDENTITY: &str = "AWS_WEB_IDENTITY_TOKEN_FILE";
const MALFORMED: &str = "the AWS access key id or session token has an invalid character, such as a space or a line break";

/// The options that are passed to the provider chain, each with the environment variable that the chain reads it from.
const CHAIN_VARIABLES: [(Key, &str); 11] = [
    (Key::AccessKeyId, "AWS_ACCESS_KEY_ID"),
    (Key::SecretAccessKey, "AWS_SECRET_ACCESS_KEY"),
    (Key::Token, "AWS_SESSION_TOKEN"),
    (Key::WebIdentityTokenFile, WEB_IDENTITY),
    (Key::ContainerCredentialsRelativeUri, "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"),
    (Key::ContainerCredentialsFullUri, "AWS_CONTAINER_CREDENTIALS_FULL_URI"),
    (Key::ContainerAuthorizationTokenFile, "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
    (Key::RoleArn, "AWS_ROLE_ARN"),
    (Key::RoleSessionName, "AWS_ROLE_SESSION_NAME"),
    (Key::StsEndpoint, "AWS_ENDPOINT_URL_STS"),
    (Key::MetadataEndpoint, "AWS_EC2_METADATA_SERVICE_ENDPOINT"),
];
const CONTAINER_URIS: [Key; 2] = [Key::ContainerCredentialsRelativeUri, Key::ContainerCredentialsFullUri];

/// Returns the credentials of a source: static keys, or a provider that fetches keys on first use. Sends no request.
pub(super) fn find(settings: &AwsSettings) -> Result<RenewedKeys, String> {
    let mut options = settings.options.clone();
    let has_own_issuer = options.has_own(&CONTAINER_URIS) || options.has_own(&[Key::WebIdentityTokenFile]);
    if has_own_issuer && !options.has_own(&KEYS) {
        options.ignore_variables(&KEYS);
    }
    if has_own_issuer || options.extra(PROFILE).is_some() {
        options.ignore_variables(&[Key::WebIdentityTokenFile]);
    }
    options.own_group_wins(&CONTAINER_URIS);
    let keys = match KEYS.map(|key| options.get(key).map(str::to_owned)) {
        [Some(key_id), Some(secret_key), token] => Some(AwsCredential { key_id, secret_key, token }),
        [Some(_), None, _] => return Err("access_key_id is set without its secret_access_key".to_owned()),
        [None, Some(_), _] => return Err("secret_access_key is set without its access_key_id".to_owned()),
        [None, None, _] => None,
    };
    if keys.as_ref().is_some_and(|keys| !are_well_formed(keys)) {
        return Err(MALFORMED.to_owned());
    }
    let role = options.own(Key::RoleArn).filter(|_| options.own(Key::WebIdentityTokenFile).is_none());
    if role.is_none() && options.extra(EXTERNAL_ID).is_some() {
        return Err("external_id needs the source's own role_arn, and no web_identity_token_file".to_owned());
    }
    let has_keys = keys.is_some();
    if let Some(keys) = keys.filter(|_| role.is_none()) {
        return Ok(RenewedKeys::fixed(keys));
    }

    let mut variables = settings.variables.clone();
    for (key, name) in CHAIN_VARIABLES {
        // If the source configures its own IAM role, do not pass that role to the AWS credential chain. The chain gets only the
        // role from the environment. The source's role is assumed later, with the credentials that the chain returns.
        let value = if key == Key::RoleArn && role.is_some() { options.inherited(key) } else { options.get(key) };
        match value {
            Some(value) => variables.insert(name.to_owned(), value.to_owned()),
            None if key == Key::MetadataEndpoint => None,
            None => variables.remove(name),
        };
    }
    variables.entry("AWS_ROLE_SESSION_NAME".to_owned()).or_insert_with(|| SESSION_NAME.to_owned());
    if options.get(Key::MetadataEndpoint).is_some() {
        variables.remove("AWS_EC2_METADATA_DISABLED");
    }
    let container_uri = options.get(Key::ContainerAuthorizationTokenFile).and(options.get(Key::ContainerCredentialsFullUri));
    let container_uri = container_uri.and_then(|uri| uri.parse::<Uri>().ok());
    if container_uri.is_some() {
        variables.insert("AWS_CONTAINER_CREDENTIALS_FULL_URI".to_owned(), CONTAINER_STAND_IN.to_owned());
    }
    let has_web_identity = variables.contains_key(WEB_IDENTITY) && !has_keys;
    if let Some(profile) = options.extra(PROFILE) {
        variables.insert("AWS_PROFILE".to_owned(), profile.to_owned());
    } else if has_keys || has_own_issuer || has_web_identity && !variables.contains_key("AWS_PROFILE") {
        // Hide the AWS profile files. The SDK's credential chain would otherwise prefer the default profile to the credentials
        // that are configured here.
        variables.remove("AWS_PROFILE");
        variables
            .extend(["AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"].map(|name| (name.to_owned(), "/dev/null".to_owned())));
    }
    if has_web_identity {
        // This endpoint belongs to the object store, which must not receive the web identity token.
        variables.remove("AWS_ENDPOINT_URL");
    }
    let chain = Arc::new(Chain {
        role: role.map(|arn| Role { arn: arn.to_owned(), external_id: options.extra(EXTERNAL_ID).map(str::to_owned) }),
        has_web_identity,
        variables,
        region: Region::new(settings.region.clone().unwrap_or_else(|| DEFAULT_REGION.to_owned())),
        service: TokenService::new(&settings.client.options),
        allows_imds_v1: options.is_on(Key::ImdsV1Fallback),
        container_uri,
        has_issued: AtomicBool::new(false),
        unfinished: Mutex::new(None),
        last_profiles: Mutex::new(None),
    });
    let watched = Arc::clone(&chain);
    let renewer = Arc::new(move || Arc::clone(&chain).keys().map(|keys| keys.map(Some)).boxed());
    Ok(RenewedKeys::from_files(None, renewer, Box::new(move || watched.have_profiles_changed())))
}

struct Role {
    arn: String,
    external_id: Option<String>,
}

struct Chain {
    variables: Variables,
    region: Region,
    role: Option<Role>,
    has_web_identity: bool,
    service: TokenService,
    allows_imds_v1: bool,
    /// The URI of the container credential agent, which receives the token from the authorization token file.
    container_uri: Option<Uri>,
    /// Whether the chain has ever returned credentials. If so, an unresponsive metadata service or a failing
    /// `credential_process` is reported as an outage instead of as missing credentials.
    has_issued: AtomicBool,
    /// The credential lookup that was still running when the last renewal timed out. The lock is held only to take or replace
    /// the value. Renewals run one at a time.
    unfinished: Mutex<Option<Search>>,
    /// The contents of the config and credentials files when the last renewal began, or `None` if they could not be parsed. The
    /// lock is held only to compare or replace the value.
    last_profiles: Mutex<Option<ProfileSet>>,
}

/// One run of the credential provider chain, in a background task.
struct Search {
    /// The task that runs the chain. It returns `None` if the chain has not finished by `ends_at`.
    task: JoinHandle<Option<Result<Credentials, CredentialsError>>>,
    client: CredentialClient,
    ends_at: Instant,
}

impl Chain {
    fn have_profiles_changed(&self) -> bool {
        let current = profiles(&self.variables, None).ok();
        current != *self.last_profiles.lock()
    }

    /// Returns the credential lookup that is still running from the last renewal, or starts a new lookup.
    fn search(self: &Arc<Self>) -> Search {
        let unfinished = self.unfinished.lock().take();
        unfinished.filter(|search| Instant::now() < search.ends_at).unwrap_or_else(|| {
            let client = CredentialClient::new(self.service.clone(), self.allows_imds_v1, self.container_uri.clone());
            let ends_at = Instant::now() + MAX_SEARCH_TIME;
            let chain = Arc::clone(self);
            let of_task = client.clone();
            let found = async move { timeout_at(ends_at, Box::pin(chain.credentials(&of_task))).await.ok() };
            // Disable tracing in the task, because the SDK logs whole requests and responses.
            Search { task: tokio::spawn(found.with_subscriber(tracing::Dispatch::none())), client, ends_at }
        })
    }

    async fn keys(self: Arc<Self>) -> Result<ExpiringKeys> {
        let failed = |failure, has_issuer| Cloud::S3.without_credentials(failure, has_issuer).into();
        let read = profiles(&self.variables, None);
        *self.last_profiles.lock() = read.clone().ok();
        read.and_then(|read| Self::check_profile(&read))
            .map_err(|message| failed(Failure::new(ErrorKind::Denied, message), true))?;
        let mut search = self.search();
        let joined = timeout(CREDENTIALS_TIMEOUT, &mut search.task).await;
        let outcome = search.client.last_outcome();
        let found = if let Ok(joined) = joined {
            joined.map_err(|_| Error::internal("the search for AWS credentials ended abruptly"))?
        } else {
            *self.unfinished.lock() = Some(search);
            None
        };
        let has_issued = self.has_issued.load(Ordering::Relaxed);
        let credentials = match (found, outcome) {
            (Some(Ok(credentials)), _) => credentials,
            (_, Some(Outcome::Failed(failure))) => return Err(failed(failure, true)),
            (_, Some(Outcome::NoInstance(failure))) => return Err(failed(failure, has_issued)),
            (Some(Err(CredentialsError::CredentialsNotLoaded(_))), None) => {
                return Err(failed(Failure::new(ErrorKind::Denied, "no variable, profile or role has any".to_owned()), false));
            }
            (Some(Err(error)), outcome) => return Err(failed(self.failure_of(&error, outcome.is_some()), true)),
            (None, _) => {
                let message = format!("finding them took more than {} s", CREDENTIALS_TIMEOUT.as_secs());
                return Err(failed(Failure::new(ErrorKind::Unavailable, message), true));
            }
        };
        let keys = AwsCredential {
            key_id: credentials.access_key_id().to_owned(),
            secret_key: credentials.secret_access_key().to_owned(),
            token: credentials.session_token().map(str::to_owned),
        };
        if !are_well_formed(&keys) {
            return Err(failed(Failure::new(ErrorKind::Denied, MALFORMED.to_owned()), true));
        }
        self.has_issued.store(true, Ordering::Relaxed);
        Ok(ExpiringKeys { keys: Arc::new(keys), expires_at: credentials.expiry() })
    }

    /// Converts an SDK error to a failure. The SDK's message is replaced if it might quote a response or the output of a
    /// process.
    fn failure_of(&self, error: &CredentialsError, has_response: bool) -> Failure {
        let source = std::error::Error::source(error);
        let cause = source.map_or_else(|| error.to_string(), describe);
        let is_of_file = source.is_some_and(<dyn std::error::Error>::is::<std::io::Error>);
        let is_of_process = cause.contains(PROCESS);
        let is_outage = is_of_process && self.has_issued.load(Ordering::Relaxed);
        let message = if is_of_process {
            "the profile's credential_process failed or printed no credentials; run it to see why".to_owned()
        } else if cause.contains("SSO token") {
            format!("{cause}; {SSO_ADVICE}")
        } else if let Some(path) = self.variables.get(WEB_IDENTITY).filter(|_| is_of_file) {
            format!("the web identity token {path} cannot be read: {cause}")
        } else if has_response {
            "the response of the credential service has none; check its endpoint and the proxy".to_owned()
        } else {
            cause
        };
        Failure::new(if is_outage { ErrorKind::Unavailable } else { ErrorKind::Denied }, message)
    }

    /// Checks that the selected profile and each `source_profile` that it refers to exist. The chain would skip a misspelt
    /// profile, and read with the instance's permissions instead.
    fn check_profile(profiles: &ProfileSet) -> Result<(), String> {
        let mut name = profiles.selected_profile();
        if name == "default" && profiles.get_profile(name).is_none() {
            return Ok(());
        }
        // The loop is bounded because profiles may form a cycle. The chain reports such a cycle itself.
        for _ in 0..=profiles.profiles().count() {
            let missing = || format!("the profile {name:?} is not in the AWS config or credentials file");
            let profile = profiles.get_profile(name).ok_or_else(missing)?;
            let Some(source) = profile.get("role_arn").and(profile.get("source_profile")) else { break };
            name = source;
        }
        Ok(())
    }

    async fn credentials(&self, client: &CredentialClient) -> Result<Credentials, CredentialsError> {
        let Some(role) = &self.role else { return provide(&self.config(self.variables.clone(), client).await).await };
        if self.has_web_identity && role.external_id.is_none() {
            // Try to assume the role directly with the web identity token, because the role may trust the token's issuer.
            let mut variables = self.variables.clone();
            variables.insert("AWS_ROLE_ARN".to_owned(), role.arn.clone());
            let direct = provide(&self.config(variables, client).await).await;
            if direct.is_ok() || !self.variables.contains_key("AWS_ROLE_ARN") {
                return direct;
            }
        }
        let config = self.config(self.variables.clone(), client).await;
        let base = provide(&config).await?;
        let mut builder = AssumeRoleProvider::builder(&role.arn).configure(&config);
        builder = builder.session_name(&self.variables["AWS_ROLE_SESSION_NAME"]);
        if let Some(id) = &role.external_id {
            builder = builder.external_id(id);
        }
        builder.build_from_provider(base).await.provide_credentials().await
    }

    /// Loads the SDK configuration from `variables`. The region is set explicitly, so loading sends no request.
    async fn config(&self, variables: Variables, client: &CredentialClient) -> SdkConfig {
        let loader = aws_config::defaults(BehaviorVersion::latest()).env(Env::from(variables));
        Box::pin(loader.region(self.region.clone()).http_client(client.clone()).load()).await
    }
}

async fn provide(config: &SdkConfig) -> Result<Credentials, CredentialsError> {
    config.credentials_provider().ok_or_else(CredentialsError::not_loaded_no_source)?.provide_credentials().await
}
