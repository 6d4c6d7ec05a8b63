//! Chooses the default listen address of a server that runs in a container.
//!
//! A container's loopback address cannot be reached through a published port, so the image sets `default_host`. It cannot set
//! `FLIGHTCACHE_LISTEN`, because a variable would override the `listen` of a configuration file.

use super::Settings;

const UNREACHABLE: &str = "the server listens on loopback only, which a container's published ports do not reach: set [access] in \
                           the config file, or pass --open to let everybody read, evict and drain";

impl Settings {
    /// Binds the ports to `default_host` if `[access]` or `open` is set and `listen` is not. `is_set` returns whether a flag, a
    /// variable or the file sets a key.
    pub(super) fn apply_default_host(&mut self, is_set: impl Fn(&str) -> bool) {
        let Some(host) = self.default_host else { return };
        if is_set("listen") {
            self.default_host = None;
        } else if self.may_be_reached() {
            self.listen.set_ip(host);
            if !is_set("admin") {
                self.admin.set_ip(host);
            }
        }
    }

    /// Returns a warning if the server stays on loopback although `default_host` is set.
    pub(super) fn default_host_warning(&self) -> Option<&'static str> {
        (self.default_host.is_some() && !self.may_be_reached()).then_some(UNREACHABLE)
    }

    fn may_be_reached(&self) -> bool {
        self.open || self.access.is_some()
    }
}
