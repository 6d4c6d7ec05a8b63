//! Builds the HTTP clients.

use object_store::ClientOptions;
use object_store::client::{HttpClient, HttpConnector as _, ReqwestConnector};

use super::failure::describe;

/// Builds an HTTP client with a source's proxy and certificate authorities.
pub(super) fn of_source(options: &ClientOptions) -> Result<HttpClient, String> {
    ReqwestConnector::default().connect(options).map_err(|error| describe(&error))
}

/// Builds an HTTP client that does not follow redirects, which would send the credentials in a request's headers and body to
/// another host. [`ClientOptions`] cannot turn redirects off.
pub(super) fn without_redirects(builder: reqwest::ClientBuilder) -> reqwest::Result<HttpClient> {
    builder.redirect(reqwest::redirect::Policy::none()).build().map(HttpClient::new)
}
