//! Tests of the client against scripted servers over real sockets. The scripts cover what the real server does rarely or never.

mod access;
mod c_stream;
mod dialer;
mod direct;
mod fake;
mod owners;
mod routes;
mod scans;
mod stopped;
mod writes;
