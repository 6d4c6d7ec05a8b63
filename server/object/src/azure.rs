//! Azure Blob Storage and Data Lake Storage, by `object_store`. Both are read through the blob endpoint.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use flightcache_base::telemetry::metrics::Metrics;
use object_store::azure::{AzureConfigKey as Key, MicrosoftAzure, MicrosoftAzureBuilder};
use object_store::{ClientConfigKey, RetryConfig};

use super::options::{Options, SourceConfig, Variables, check_endpoint, variables};
use super::transport::{BoundedCredentials, TokenService, Transport, describe};
use super::url::Cloud;

const CONNECTION_STRING: &str = "connection_string";
/// The options that select an authentication method. If none is set, the source requests a managed identity from the metadata
/// service.
const SECRETS: [Key; 8] = [
    Key::AccessKey,
    Key::SasKey,
    Key::Token,
    Key::ClientSecret,
    Key::FederatedTokenFile,
    Key::UseAzureCli,
    Key::FabricSessionToken,
    Key::SkipSignature,
];
/// The options that select an identity, which a client secret or a federated token may then authenticate.
const IDENTITIES: [Key; 3] = [Key::ClientId, Key::ObjectId, Key::MsiResourceId];

/// Creates the store and the transport of an Azure source. Sends no request.
///
/// `authority` is `container` or `container@account.dfs.core.windows.net`.
pub(super) fn open(source: &SourceConfig<'_>, authority: &str, metrics: &Metrics) -> Result<(MicrosoftAzure, Transport), String> {
    let options = options(source.options, authority, &variables())?;
    check_endpoint(options.get(Key::Endpoint))?;
    let client = options.client(|key| if let Key::Client(key) = key { Some(key) } else { None }, None)?;
    let transport = Transport::new(Cloud::Azure, &client, source.timeout, source.retries, metrics)?;
    let builder = options.iter().fold(MicrosoftAzureBuilder::new(), |builder, (key, value)| builder.with_config(key, value));
    let builder = builder.with_container_name(authority.split('@').next().unwrap_or_default());
    // `object_store` resolves credentials only while building a store, so this store is built just for its credential provider.
    let issuer = builder.clone().with_http_connector(TokenService::new(&client.options));
    let issuer =
        issuer.with_retry(RetryConfig { max_retries: 2, ..RetryConfig::default() }).build().map_err(|error| describe(&error))?;
    let is_configured = SECRETS.iter().any(|key| options.get(*key).is_some());
    let builder = builder.with_credentials(Arc::new(BoundedCredentials::new(issuer.credentials(), Cloud::Azure, is_configured)));
    let store = builder.with_retry(transport.resumption()).with_http_connector(transport.clone()).build();
    Ok((store.map_err(|error| describe(&error))?, transport))
}

fn options(own: &BTreeMap<String, String>, authority: &str, variables: &Variables) -> Result<Options<Key>, String> {
    let mut options = Options::<Key>::read(Cloud::Azure, own, &[CONNECTION_STRING], variables)?;
    // Also accept the variable names that the Azure command line and App Service use.
    for (key, name) in [
        (Key::AccountName, "AZURE_STORAGE_ACCOUNT"),
        (Key::AccessKey, "AZURE_STORAGE_KEY"),
        (Key::MsiEndpoint, "IDENTITY_ENDPOINT"),
    ] {
        if let Some(value) = variables.get(name) {
            options.inherited_default(key, value);
        }
    }
    for (key, value) in options.extra(CONNECTION_STRING).map(connection_string).transpose()?.unwrap_or_default() {
        options.own_default(key, &value);
    }
    let host = authority.split_once('@').map(|(_, host)| host);
    if let Some(account) = host.and_then(|host| host.split('.').next()) {
        if let Some(other) = options.own(Key::AccountName).filter(|other| *other != account) {
            return Err(format!("the URL names the account {account}, and the options name {other}"));
        }
        options.own_default(Key::AccountName, account);
    }
    if let Some(text) = variables.get("AZURE_STORAGE_CONNECTION_STRING") {
        let parts = connection_string(text)?;
        let account = parts.iter().find(|(key, _)| *key == Key::AccountName).map(|(_, account)| account.as_str());
        // Ignore the environment's connection string if it is for a different account than the source's.
        if options.own(Key::AccountName).zip(account).is_none_or(|(own, account)| own == account) {
            options.ignore_variables(&parts.iter().map(|(key, _)| *key).collect::<Vec<_>>());
            for (key, value) in parts {
                options.inherited_default(key, &value);
            }
        }
    }
    // The environment's key and endpoint belong to the environment's account, so ignore them if the source names another
    // account.
    if options.own(Key::AccountName).zip(options.inherited(Key::AccountName)).is_some_and(|(own, inherited)| own != inherited) {
        options.ignore_variables(&[Key::AccessKey, Key::SasKey, Key::Endpoint]);
    }
    options.own_group_wins(&SECRETS);
    if options.has_own(&IDENTITIES) {
        let is_other_client = options.inherited(Key::ClientId).is_some_and(|id| Some(id) != options.own(Key::ClientId));
        options.ignore_variables(&[Key::AccessKey, Key::SasKey, Key::Token, Key::SkipSignature]);
        options.ignore_variables(&IDENTITIES);
        options.ignore_variables(if is_other_client { &[Key::ClientSecret] } else { &[] });
    }
    options.own_group_wins(&[Key::Endpoint, Key::UseEmulator]);
    if options.is_on(Key::UseEmulator) {
        options.inherited_default(Key::Client(ClientConfigKey::AllowHttp), "true");
    } else if options.get(Key::AccountName).is_none() {
        return Err("no storage account is named: set the option account_name or AZURE_STORAGE_ACCOUNT_NAME, or write \
                    abfss://CONTAINER@ACCOUNT.dfs.core.windows.net/"
            .to_owned());
    }
    // Derive the endpoint from the URL's host, because Azure's sovereign clouds and Microsoft Fabric do not use the default
    // domain.
    if let Some(host) = host.filter(|host| host.contains('.')) {
        options.inherited_default(Key::Endpoint, &format!("https://{}", host.replacen(".dfs.", ".blob.", 1)));
    }
    // Without this check, `object_store` would silently fall back to a managed identity.
    let has = |key: &Key| options.get(*key).is_some();
    if [Key::ClientSecret, Key::FederatedTokenFile].iter().any(has)
        && ![Key::AccessKey, Key::SasKey, Key::Token].iter().any(has)
        && ![Key::ClientId, Key::AuthorityId].iter().all(has)
    {
        return Err("a client secret or a federated token needs client_id and tenant_id, or AZURE_CLIENT_ID and AZURE_TENANT_ID"
            .to_owned());
    }
    Ok(options)
}

/// Parses a connection string such as `AccountName=…;AccountKey=…` into options. Errors never quote the string.
fn connection_string(text: &str) -> Result<Vec<(Key, String)>, String> {
    let pairs = text.split(';').map(str::trim).filter(|pair| !pair.is_empty()).map(|pair| pair.split_once('='));
    let fields: Option<HashMap<String, &str>> =
        pairs.map(|pair| pair.map(|(name, value)| (name.to_ascii_lowercase(), value))).collect();
    let fields = fields.ok_or("the connection string is not a list of NAME=VALUE, separated by semicolons")?;
    let field = |name: &str| fields.get(name).map(|value| (*value).to_owned());
    let of_suffix = || {
        let scheme = field("defaultendpointsprotocol").unwrap_or_else(|| "https".to_owned());
        Some(format!("{scheme}://{}.blob.{}", field("accountname")?, field("endpointsuffix")?))
    };
    let endpoint = field("blobendpoint").or_else(of_suffix);
    // A connection string with a shared access signature names no account, so take the account from the endpoint. An emulator's
    // endpoint has the account in its path.
    let of_endpoint = || {
        let url = url::Url::parse(endpoint.as_deref()?).ok()?;
        let in_path = url.path_segments()?.next().filter(|segment| !segment.is_empty());
        Some(in_path.or(url.host_str()?.split('.').next())?.to_owned())
    };
    let is_plain = endpoint.as_deref().is_some_and(|endpoint| endpoint.starts_with("http://"));
    let options = [
        (Key::AccountName, field("accountname").or_else(of_endpoint)),
        (Key::AccessKey, field("accountkey")),
        (Key::SasKey, field("sharedaccesssignature")),
        (Key::UseEmulator, field("usedevelopmentstorage")),
        (Key::Client(ClientConfigKey::AllowHttp), is_plain.then(|| "true".to_owned())),
        (Key::Endpoint, endpoint),
    ];
    Ok(options.into_iter().filter_map(|(key, value)| Some((key, value?))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the resolved account, key, signature and endpoint as one string.
    fn resolved(authority: &str, own: &[(&str, &str)], variables: &[(&str, &str)]) -> Result<String, String> {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        let own = own.iter().map(owned).collect();
        let options = options(&own, authority, &variables.iter().map(owned).collect())?;
        Ok([Key::AccountName, Key::AccessKey, Key::SasKey, Key::Endpoint].map(|key| options.get(key).unwrap_or("-")).join(" "))
    }

    #[test]
    fn accounts_keys_and_endpoints_stay_together() {
        let string = [("AZURE_STORAGE_CONNECTION_STRING", "AccountName=one;AccountKey=a2V5==;EndpointSuffix=core.example;")];
        assert_eq!(resolved("lake", &[], &string).unwrap(), "one a2V5== - https://one.blob.core.example");
        assert_eq!(resolved("lake", &[("sas_token", "sig=x")], &string).unwrap(), "one - sig=x https://one.blob.core.example");
        assert_eq!(resolved("lake@two.dfs.core.example", &[], &string).unwrap(), "two - - https://two.blob.core.example");
        let signed = [("connection_string", "BlobEndpoint=https://three.blob.core.example/;SharedAccessSignature=sv=1&sig=y")];
        assert_eq!(resolved("lake", &signed, &string).unwrap(), "three - sv=1&sig=y https://three.blob.core.example/");
        let one = [("AZURE_STORAGE_ACCOUNT_NAME", "one"), ("AZURE_STORAGE_ENDPOINT", "https://one.example")];
        assert_eq!(resolved("lake@two.dfs.core.example", &[], &one).unwrap(), "two - - https://two.blob.core.example");
        assert!(resolved("lake", &[("client_secret", "hush")], &one).unwrap_err().contains("tenant_id"));
        assert!(resolved("lake", &[], &[]).unwrap_err().contains("account_name"));
        assert!(
            resolved("lake@two.dfs.core.example", &[("account_name", "one")], &[]).unwrap_err().contains("names the account")
        );
    }
}
