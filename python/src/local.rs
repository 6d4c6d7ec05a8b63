//! Connects to a local server that `flightcache.open` started, through the Unix socket in its private directory.
//!
//! Connections never use the server's TCP port, because any user can bind that port once the server has stopped. If nothing
//! listens on the socket, a child process runs `restart` of `_local.py`. This process cannot run that function itself, because a
//! reader may hold the GIL while it waits for rows.
//!
//! Tests: `python/tests/test_open_servers.py`.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{File, Permissions, read_to_string};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::{fmt, io};

use flightcache::Credentials;
use flightcache::connect::Dialer;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::HeaderValue;
use pyo3::prelude::*;
use tokio::net::UnixStream;

use crate::runtime::lock;

/// The information needed to reach and restart a local server, as returned by `launcher` in `_local.py`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Launcher {
    source: String,
    directory: PathBuf,
    uid: u32,
    python: PathBuf,
    arguments: Vec<OsString>,
    env: HashMap<OsString, OsString>,
}

/// A server that `flightcache.open` started, or the server that replaces it after a restart.
pub(crate) struct LocalServer {
    launcher: Launcher,
    /// The state of the current server process. The lock is held for only one read or one write.
    current: Mutex<Current>,
}

struct Current {
    /// The server's directory, which changes if the server restarts with other credentials or in another version.
    directory: PathBuf,
    /// The `authorization` header with the current token. The token changes at each server restart, and the client retries a
    /// call that was refused with the old token.
    authorization: Option<HeaderValue>,
    /// The open `clients` lock file. Holding a shared lock on it prevents the idle shutdown of a restarted server.
    clients: Option<File>,
}

impl LocalServer {
    /// Returns the local server that `location` and `token_file` refer to, or `None` if they do not belong to a server that
    /// `flightcache.open` started.
    pub(crate) fn find(py: Python<'_>, location: &str, token_file: Option<&Path>) -> PyResult<Option<Arc<Self>>> {
        let Some(token_file) = token_file else { return Ok(None) };
        let launcher: Option<Launcher> =
            py.import("flightcache._local")?.call_method1("launcher", (location, token_file))?.extract()?;
        Ok(launcher.map(|launcher| {
            let directory = launcher.directory.clone();
            let current = Mutex::new(Current { authorization: read_token(&directory).ok(), directory, clients: None });
            Arc::new(Self { launcher, current })
        }))
    }

    pub(crate) fn source(&self) -> &str {
        &self.launcher.source
    }

    fn directory(&self) -> PathBuf {
        lock(&self.current).directory.clone()
    }

    pub(crate) fn socket_location(&self) -> String {
        format!("grpc+unix://{}", self.directory().join("socket").display())
    }

    /// Returns the TCP address of the most recently started server process.
    pub(crate) fn tcp_location(&self) -> Option<String> {
        read_to_string(self.directory().join("location")).ok().filter(|location| !location.is_empty())
    }

    async fn connect(&self) -> io::Result<UnixStream> {
        let directory = self.directory();
        let stream = connect_socket(&directory.join("socket")).await?;
        // Check that the server runs as the expected user. If the socket's directory in /tmp was removed, another user could
        // have recreated it to impersonate the server.
        if stream.peer_cred()?.uid() != self.launcher.uid {
            return Err(io::Error::other(format!("the server in {} belongs to another user", directory.display())));
        }
        let authorization = read_token(&directory)?;
        lock(&self.current).authorization = Some(authorization);
        Ok(stream)
    }

    /// Restarts the server, and blocks until it runs. Neither Ctrl-C nor a cancelled request interrupts the start, because other
    /// callers may be waiting for it.
    fn restart(&self) -> io::Result<()> {
        let Launcher { python, arguments, env, .. } = &self.launcher;
        let output = Command::new(python).args(arguments).env_clear().envs(env).process_group(0).output()?;
        if !output.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()));
        }
        let directory = PathBuf::from(OsString::from_vec(output.stdout));
        let clients = File::open(directory.join("clients"))?;
        clients.lock_shared()?;
        let mut current = lock(&self.current);
        current.directory = directory;
        current.clients = Some(clients);
        Ok(())
    }
}

impl Dialer for LocalServer {
    fn dial(self: Arc<Self>, may_start: bool) -> BoxFuture<'static, io::Result<UnixStream>> {
        async move {
            let connected = self.connect().await;
            if connected.is_ok() || !may_start {
                return connected;
            }
            let server = Arc::clone(&self);
            let restarted = tokio::task::spawn_blocking(move || server.restart()).await?;
            restarted.map_err(|cause| io::Error::other(format!("the server has ended, and cannot be restarted: {cause}")))?;
            self.connect().await
        }
        .boxed()
    }
}

impl Credentials for LocalServer {
    fn authorization(&self, _: &str) -> flightcache::Result<Option<HeaderValue>> {
        Ok(lock(&self.current).authorization.clone())
    }
}

/// Leaves out the environment, which holds credentials.
impl fmt::Debug for LocalServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalServer").field("source", &self.source()).finish_non_exhaustive()
    }
}

fn read_token(directory: &Path) -> io::Result<HeaderValue> {
    let token = read_to_string(directory.join("token"))?;
    let mut header = HeaderValue::try_from(format!("Bearer {token}")).map_err(io::Error::other)?;
    header.set_sensitive(true);
    Ok(header)
}

/// Connects to a Unix socket. A socket address holds only about 100 bytes, so a longer path is reached through a symbolic link in
/// a private folder.
async fn connect_socket(path: &Path) -> io::Result<UnixStream> {
    if SocketAddr::from_pathname(path).is_ok() {
        return UnixStream::connect(path).await;
    }
    let folder = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir_in("/tmp")?;
    let link = folder.path().join("socket");
    symlink(path, &link)?;
    UnixStream::connect(link).await
}
