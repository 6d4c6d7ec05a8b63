//! The `PostgreSQL` port: version 3.0 of that protocol, in front of the statements that Flight SQL runs.
//!
//! ```text
//!  TCP --login.rs--> wire.rs: messages --connection.rs--> script.rs, command.rs --execute.rs--> crate::sql --rows.rs, copy.rs--> wire.rs
//!                                                                                    |
//!                                                                        session.rs, settings.rs
//! ```
//!
//! Each connection is one task. Dropping it, or the handling of a message, drops the statement that runs, which stops its work.

mod command;
mod connection;
mod copy;
mod execute;
mod failure;
mod login;
mod rows;
mod script;
mod session;
mod settings;
mod wire;

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use futures::FutureExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};

use self::failure::{Failure, Result};
use crate::access::Access;
use crate::connections::{serve_connections, stop_requested};
use crate::flight::{PortBounds, RequestBudget};
use crate::request::Requests;
use crate::sql::Sql;

/// Connections that have not logged in yet. The next one ends the oldest, so silent ones keep nobody out.
const MAX_LOGINS: usize = 1_024;

pub(crate) struct PostgresPort {
    requests: Arc<Requests>,
    sql: Arc<Sql>,
    access: Arc<Access>,
    bounds: PortBounds,
    request_budget: Arc<RequestBudget>,
    stopped: watch::Receiver<bool>,
    /// The lock guards map and queue operations only.
    connections: Mutex<Connections>,
}

#[derive(Default)]
struct Connections {
    /// The oldest first, and some that have ended.
    logging_in: VecDeque<Weak<Notify>>,
    /// By process id: the secret of a cancel request, and what that notifies.
    open: HashMap<i32, (i32, Arc<Notify>)>,
}

/// A connection's place among the open ones, until it is dropped.
struct Registration {
    port: Arc<PostgresPort>,
    process_id: i32,
    secret: i32,
    cancelled: Arc<Notify>,
}

impl PostgresPort {
    pub(crate) fn new(
        requests: Arc<Requests>,
        bounds: PortBounds,
        request_budget: Arc<RequestBudget>,
        stopped: watch::Receiver<bool>,
    ) -> Arc<Self> {
        let sql = Arc::clone(&requests.sql);
        let access = Arc::clone(&requests.access);
        Arc::new(Self { requests, sql, access, bounds, request_budget, stopped, connections: Mutex::default() })
    }

    /// Serves connections until the server stops, and then until their statements have ended.
    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener) {
        // Beyond the open connections there is room to refuse others, and for cancel requests.
        let most = self.bounds.connections.saturating_add(2 * MAX_LOGINS);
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
        let logging_in = &mut self.lock().logging_in;
        logging_in.retain(|login| login.strong_count() > 0);
        if logging_in.len() >= MAX_LOGINS
            && let Some(oldest) = logging_in.pop_front().and_then(|oldest| oldest.upgrade())
        {
            oldest.notify_one();
        }
        logging_in.push_back(Arc::downgrade(&displaced));
        displaced
    }

    fn register(self: &Arc<Self>) -> Result<Registration> {
        let open = &mut self.lock().open;
        if open.len() >= self.bounds.connections {
            return Err(Failure::new("53300", format!("too many clients: the server takes {} connections", open.len())));
        }
        let process_id =
            std::iter::repeat_with(|| rand::random_range(1..i32::MAX)).find(|id| !open.contains_key(id)).unwrap_or(0);
        let registration = Registration { port: Arc::clone(self), process_id, secret: rand::random(), cancelled: Arc::default() };
        open.insert(process_id, (registration.secret, Arc::clone(&registration.cancelled)));
        self.sql.engine().metrics().connections.inc();
        Ok(registration)
    }

    /// Stops what a connection is doing. Its next message is not affected.
    fn cancel(&self, process_id: i32, secret: i32) {
        if let Some((_, cancelled)) = self.lock().open.get(&process_id).filter(|(known, _)| *known == secret) {
            cancelled.notify_waiters();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Connections> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.port.lock().open.remove(&self.process_id);
        self.port.sql.engine().metrics().connections.dec();
    }
}
