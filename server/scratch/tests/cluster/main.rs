//! The store on a simulated cluster.

mod faults;
mod formats;
mod model;
mod simulation;
mod writes;
