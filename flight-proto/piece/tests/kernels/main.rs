//! Each kernel against Arrow's kernels on the array that was encoded, with both sets of instructions.

mod columns;
mod filters;
mod key_sets;
mod reads;
