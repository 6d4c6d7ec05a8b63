//! The `PostgreSQL` port, which serves the same SQL engine as Flight SQL over version 3.0 of the `PostgreSQL` wire protocol.
//!
//! ```text
//!  TCP --login.rs--> wire.rs: messages --connection.rs--> script.rs, command.rs --execute.rs--> flightcache_statements --rows.rs, copy.rs--> wire.rs
//!                                                                                    |
//!                                                                        session.rs, settings.rs, lifetime.rs,
//!                                                                        prepared.rs, description.rs
//! ```
//!
//! Each connection is one task. Dropping the task, or the future that handles a message, cancels the running statement.

mod command;
mod connection;
mod copy;
mod description;
mod execute;
mod failure;
mod lifetime;
mod login;
mod prepared;
mod rows;
mod script;
mod session;
mod settings;
mod wire;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use flightcache_statements::{OpenConnection, Sql};
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore, watch};

use self::failure::{Failure, Result};
use crate::access::{Access, Caller};
use crate::connections::{KeepAliveListener, serve_connections, stop_requested};
use crate::flight::{PortBounds, RequestBudget};
use crate::request::Requests;

/// Maximum number of connections that have not logged in yet. A further connection evicts the oldest, so silent clients cannot
/// lock others out.
const MAX_LOGINS: usize = 1_024;
/// Maximum number of cancel requests handled concurrently. They need a limit because they are unauthenticated, and each may
/// cause a request to another node. Excess requests wait, and count towards `MAX_LOGINS`.
const MAX_CANCELS: usize = 16;

pub(crate) struct PostgresPort {
    requests: Arc<Requests>,
    sql: Arc<Sql>,
    access: Arc<Access>,
    bounds: PortBounds,
    request_budget: Arc<RequestBudget>,
    stopped: watch::Receiver<bool>,
    /// Handles for aborting logins, oldest first. Some of the logins may have finished. The lock guards queue operations only.
    logging_in: Mutex<VecDeque<Weak<Notify>>>,
    cancels: Semaphore,
}

/// A guard that keeps a connection in the registry of open connections until it is dropped.
struct Registration {
    port: Arc<PostgresPort>,
    open: Arc<OpenConnection>,
}

impl PostgresPort {
    pub(crate) fn new(
        requests: Arc<Requests>,
        bounds: PortBounds,
        request_budget: Arc<RequestBudget>,
        stopped: watch::Receiver<bool>,
    ) -> Arc<Self> {
        std::sync::LazyLock::force(&flightcache_postgres::STARTED);
        Arc::new(Self {
            sql: Arc::clone(&requests.sql),
            access: Arc::clone(&requests.access),
            requests,
            bounds,
            request_budget,
            stopped,
            logging_in: Mutex::default(),
            cancels: Semaphore::new(MAX_CANCELS),
        })
    }

    /// Serves connections until the server stops, and then until their statements have ended.
    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener) {
        // Accept more sockets than the connection limit, so that excess clients get an error and cancel requests get through.
        let most = self.bounds.connections.saturating_add(2 * MAX_LOGINS);
        let listener = KeepAliveListener::new(listener);
        serve_connections(listener, most, self.stopped.clone(), |stream, address| Arc::clone(&self).connection(stream, address))
            .await;
    }

    async fn connection(self: Arc<Self>, stream: TcpStream, address: SocketAddr) {
        let displaced = self.begin_login();
        let connection = tokio::select! {
            connection = login::log_in(&self, stream, address).boxed() => connection,
            () = displaced.notified() => None,
            () = tokio::time::sleep(self.bounds.handshake_timeout) => None,
            () = stop_requested(self.stopped.clone()) => None,
        };
        drop(displaced);
        if let Some((connection, reader)) = connection {
            connection.serve(reader).await;
        }
    }

    fn begin_login(&self) -> Arc<Notify> {
        let displaced = Arc::new(Notify::new());
        let mut logging_in = self.logging_in.lock();
        logging_in.retain(|login| login.strong_count() > 0);
        if logging_in.len() >= MAX_LOGINS
            && let Some(oldest) = logging_in.pop_front().and_then(|oldest| oldest.upgrade())
        {
            oldest.notify_one();
        }
        logging_in.push_back(Arc::downgrade(&displaced));
        displaced
    }

    fn register(self: &Arc<Self>, caller: &Caller, database: &str, user: &str) -> Result<Registration> {
        let limit = self.bounds.connections;
        let open = self.sql.open_connection(caller, database, user, limit);
        let open =
            open.ok_or_else(|| Failure::new("53300", format!("too many clients: the server takes {limit} connections")))?;
        self.sql.engine().metrics().connections.inc();
        Ok(Registration { port: Arc::clone(self), open })
    }

    /// Cancels the running statement of a connection, which may be on any node. That connection's next message is not affected.
    async fn cancel(&self, process_id: i32, secret: i32) {
        let _permit = self.cancels.acquire().await;
        self.sql.cancel_backend(process_id, secret).await;
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.port.sql.close_connection(&self.open);
        self.port.sql.engine().metrics().connections.dec();
    }
}
