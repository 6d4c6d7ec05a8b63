//! The settings of an S3 source. Its options override the `AWS_*` environment variables, which override the profile.

use std::collections::BTreeMap;

use aws_config::profile::ProfileSet;
use aws_runtime::env_config::file::EnvConfigFiles;
use aws_runtime::env_config::property::PropertiesKey;
use aws_types::os_shim_internal::{Env, Fs};
use object_store::aws::AmazonS3ConfigKey as Key;

use crate::options::{CA_BUNDLE, ClientSettings, Options, Variables};
use crate::url::Cloud;

pub(super) const PROFILE: &str = "profile";
pub(super) const EXTERNAL_ID: &str = "external_id";

pub(super) const KEYS: [Key; 3] = [Key::AccessKeyId, Key::SecretAccessKey, Key::Token];

#[derive(Clone)]
pub(super) struct AwsSettings {
    pub(super) options: Options<Key>,
    pub(super) variables: Variables,
    pub(super) region: Option<String>,
    pub(super) endpoint: Option<String>,
    pub(super) client: ClientSettings,
}

impl AwsSettings {
    /// Merges `options`, `variables` and the profile. Reads the profile files and the CA bundle from disk.
    pub(super) fn read(options: &BTreeMap<String, String>, variables: Variables) -> Result<Self, String> {
        let mut options = Options::<Key>::read(Cloud::S3, options, &[PROFILE, EXTERNAL_ID], &variables)?;
        // The source may set one half of an access key pair and take the other half from the environment, so that the secret
        // can stay out of the configuration file. Halves of two different pairs are never combined.
        let fits = |key| options.own(key).zip(options.inherited(key)).is_none_or(|(own, inherited)| own == inherited);
        let pair = [Key::AccessKeyId, Key::SecretAccessKey];
        let is_complete = pair.iter().all(|key| options.own(*key).is_some());
        if is_complete || !pair.into_iter().all(fits) || options.extra(PROFILE).is_some() {
            options.ignore_variables(&KEYS);
        }
        options.own_group_wins(&[Key::Endpoint, Key::S3Endpoint]);
        options.own_group_wins(&[Key::Region, Key::DefaultRegion]);
        if options.has_own(&KEYS) || options.extra(PROFILE).is_some() || options.has_own(&[Key::RoleArn]) {
            options.ignore_variables(&[Key::SkipSignature]);
        }

        let own_profile = options.extra(PROFILE).map(str::to_owned);
        // Ignore the default profile if keys are given without a profile, because the keys may be for a different store.
        let uses_profile = own_profile.is_some()
            || !options.has_own(&KEYS) && (variables.contains_key("AWS_PROFILE") || options.get(Key::AccessKeyId).is_none());
        // A profile file that cannot be parsed is reported later, when credentials are looked up in it.
        let profiles = uses_profile.then(|| profiles(&variables, own_profile.clone()).ok()).flatten();
        let of_profile = |name: &str| profiles.as_ref().and_then(|profiles| profiles.get(name));
        // The order of precedence is: the source's own options, an AWS profile that the source names, environment variables,
        // and last a profile that the source does not name.
        let choose = |keys: [Key; 2], of_profile: Option<&str>| {
            let own = keys.iter().find_map(|key| options.own(*key)).or(of_profile.filter(|_| own_profile.is_some()));
            own.or_else(|| keys.iter().find_map(|key| options.inherited(*key))).or(of_profile).map(str::to_owned)
        };
        let region = choose([Key::Region, Key::DefaultRegion], of_profile("region"));
        let of_services = profiles.as_ref().and_then(s3_endpoint_of_services);
        let endpoint = choose([Key::S3Endpoint, Key::Endpoint], of_services.or(of_profile("endpoint_url")));
        if let Some(region) = region.as_deref().filter(|region| !super::fits_a_header(region)) {
            return Err(format!("{region:?} is no region, such as eu-west-1"));
        }
        let ca_bundle = variables.get("AWS_CA_BUNDLE").map(String::as_str).or(of_profile(CA_BUNDLE));
        let client = options.client(|key| if let Key::Client(key) = key { Some(key) } else { None }, ca_bundle)?;
        Ok(Self { options, variables, region, endpoint, client })
    }
}

/// Loads the profiles from `~/.aws/config` and `~/.aws/credentials`, or from the files that `variables` name. Blocks on file
/// I/O.
pub(super) fn profiles(variables: &Variables, selected: Option<String>) -> Result<ProfileSet, String> {
    let (fs, env, files) = (Fs::real(), Env::from(variables.clone()), EnvConfigFiles::default());
    // `load` is async but never yields, because it reads with `std::fs`.
    let load = aws_config::profile::load(&fs, &env, &files, selected.map(Into::into));
    let loaded = tracing::dispatcher::with_default(&tracing::Dispatch::none(), || futures::FutureExt::now_or_never(load));
    let loaded = loaded.ok_or("the AWS profile files could not be read at once")?;
    loaded.map_err(|error| crate::transport::describe(&error))
}

/// Returns the `endpoint_url` of `s3` in the `[services NAME]` section that the selected profile names.
fn s3_endpoint_of_services(profiles: &ProfileSet) -> Option<&str> {
    let section = PropertiesKey::builder().section_key("services").section_name(profiles.get("services")?);
    let key = section.property_name("s3").sub_property_name("endpoint_url").build().ok()?;
    profiles.other_sections().get(&key).map(String::as_str)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::aws) fn settings(options: &[(&str, &str)], variables: &[(&str, &str)]) -> AwsSettings {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        AwsSettings::read(&options.iter().map(owned).collect(), variables.iter().map(owned).collect()).unwrap()
    }

    #[test]
    fn keys_of_two_pairs_are_never_mixed() {
        let variables = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret"), ("AWS_SESSION_TOKEN", "token")];
        let keys = |options: &[(&str, &str)]| {
            let settings = settings(options, &variables);
            KEYS.map(|key| settings.options.get(key).unwrap_or("-")).join(" ")
        };
        assert_eq!(keys(&[]), "id secret token");
        assert_eq!(keys(&[("access_key_id", "own"), ("secret_access_key", "hush")]), "own hush -");
        assert_eq!(keys(&[("access_key_id", "own")]), "own - -");
        assert_eq!(keys(&[("access_key_id", "id")]), "id secret token");
        assert_eq!(keys(&[("profile", "lake")]), "- - -");
    }

    #[test]
    fn options_win_over_variables_and_those_over_the_profile() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let config = "[default]\nregion = eu-west-1\nendpoint_url = https://all.example\n\
                      [profile lake]\nregion = eu-north-1\nservices = own\n\
                      [services own]\ns3 =\n  endpoint_url = https://s3.example\n";
        std::fs::write(&file, config).unwrap();
        let place = |options: &[(&str, &str)], variables: &[(&str, &str)]| {
            let settings = settings(options, &[variables, &[("AWS_CONFIG_FILE", file.path().to_str().unwrap())]].concat());
            format!("{} {}", settings.region.as_deref().unwrap_or("-"), settings.endpoint.as_deref().unwrap_or("-"))
        };
        let variables = [("AWS_REGION", "us-west-2"), ("AWS_ENDPOINT_URL_S3", "https://variable.example")];
        assert_eq!(place(&[], &[]), "eu-west-1 https://all.example");
        assert_eq!(place(&[], &[("AWS_PROFILE", "lake")]), "eu-north-1 https://s3.example");
        assert_eq!(place(&[], &[("AWS_ACCESS_KEY_ID", "id")]), "- -");
        assert_eq!(place(&[], &variables), "us-west-2 https://variable.example");
        assert_eq!(place(&[("profile", "lake")], &variables), "eu-north-1 https://s3.example");
        let own = [("default_region", "ap-south-1"), ("endpoint", "https://own.example")];
        assert_eq!(place(&own, &variables), "ap-south-1 https://own.example");
    }
}
