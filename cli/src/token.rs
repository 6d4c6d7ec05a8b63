//! Generates API tokens. A token is 256 random bits, and servers store only its digest.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flightcache::{Error, Result};
use flightcache_server::access::digest_of;
use ring::rand::{SecureRandom as _, SystemRandom};

use crate::terminal::print_line;

/// Prints a new token, and the line to add to `tokens` in an `[[access.role]]` section of the server's configuration.
pub(crate) fn print_new(name: &str) -> Result<()> {
    let mut random = [0; 32];
    SystemRandom::new().fill(&mut random).map_err(|_| Error::internal("the system's random number generator failed"))?;
    let secret = format!("fct_{}", URL_SAFE_NO_PAD.encode(random));
    let is_bare = name.chars().all(|character| character.is_ascii_alphanumeric() || "_-".contains(character));
    let key = if is_bare { name.to_owned() } else { format!("{name:?}") };
    print_line(&format!("{secret}\n{key} = \"{}\"", digest_of(&secret)))
}
