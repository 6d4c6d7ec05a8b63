//! The `PostgreSQL` port: version 3.0 of that protocol, in front of the statements that Flight SQL runs.
//!
//! ```text
//!  TCP --login.rs--> wire.rs: messages --connection.rs--> script.rs, command.rs --execute.rs--> crate::sql --rows.rs, copy.rs--> wire.rs
//!                                                                                    |
//!                                                                        session.rs, settings.rs, lifetime.rs,
//!                                                                        prepared.rs, description.rs
//! ```
//!
//! Each connection is one task. Dropping it, or the handling of a message, drops the statement that runs, which stops its work.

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
use std::sync::{Arc, Mutex, PoisonError, Weak};

use flightcache_statements::{OpenConnection, Sql};
use futures::FutureExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore, watch};

use self::failure::{Failure, Result};
use self::prepared::WidenedDescriptions;
use crate::access::{Access, Caller};
use crate::connections::{KeepAliveListener, serve_connections, stop_requested};
use crate::flight::{PortBounds, RequestBudget};
use crate::request::Requests;

/// Connections that have not logged in yet. The next one ends the oldest, so silent ones keep nobody out.
const MAX_LOGINS: usize = 1_024;
/// Cancel requests that are handled at a time. They need no login, and may cost a request to another node.
/// Further ones wait, and count as logins.
const MAX_CANCELS: usize = 16;

pub(crate) struct PostgresPort {
    requests: Arc<Requests>,
    sql: Arc<Sql>,
    access: Arc<Access>,
    bounds: PortBounds,
    request_budget: Arc<RequestBudget>,
    stopped: watch::Receiver<bool>,
    /// The oldest first, and some that have ended. The lock guards queue operations only.
    logging_in: Mutex<VecDeque<Weak<Notify>>>,
    cancels: Semaphore,
    widened: WidenedDescriptions,
}

/// A connection's place among the open ones, until it is dropped.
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
            widened: WidenedDescriptions::new(),
        })
    }

    /// Serves connections until the server stops, and then until their statements have ended.
    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener) {
        // Beyond the open connections there is room to refuse others, and for cancel requests.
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
        let mut logging_in = self.logging_in.lock().unwrap_or_else(PoisonError::into_inner);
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

    /// Stops what a connection of any node is doing. Its next message is not affected.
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
