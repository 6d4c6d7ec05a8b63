//! A macro that logs under the module's public path, such as `flightcache_server::cluster::node`.
//!
//! Operators filter and search the log by those paths, which must not depend on the crate that a module is in. A crate that uses the macro
//! states the public path of its root in a constant `LOG_PATH`.

/// A log target: a module's path with its crate name replaced, computed at compile time.
pub struct Target {
    bytes: [u8; 128],
    len: usize,
}

impl Target {
    /// Replaces the crate's name in `module` by `root`.
    pub const fn new(root: &str, module: &str) -> Self {
        let mut below = module.as_bytes();
        while let [first, rest @ ..] = below
            && *first != b':'
        {
            below = rest;
        }
        let mut bytes = [0; 128];
        let (start, rest) = bytes.split_at_mut(root.len());
        start.copy_from_slice(root.as_bytes());
        rest.split_at_mut(below.len()).0.copy_from_slice(below);
        Self { bytes, len: root.len() + below.len() }
    }

    pub const fn as_str(&self) -> &str {
        match str::from_utf8(self.bytes.split_at(self.len).0) {
            Ok(target) => target,
            Err(_) => unreachable!(),
        }
    }
}

/// Logs as the `tracing` macro of a level does: `log!(warn, %error, "the disk is full")`.
#[macro_export]
#[allow(clippy::crate_in_macro_def, reason = "each crate has its own `LOG_PATH`")]
macro_rules! log {
    ($level:ident, $($event:tt)+) => {{
        const TARGET: &$crate::telemetry::Target = &$crate::telemetry::Target::new(crate::LOG_PATH, module_path!());
        ::tracing::$level!(target: TARGET.as_str(), $($event)+)
    }};
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_crate_is_replaced() {
        assert_eq!(Target::new("server::cluster", "cluster::map::tests").as_str(), "server::cluster::map::tests");
        assert_eq!(Target::new("server::cluster", "cluster").as_str(), "server::cluster");
    }
}
