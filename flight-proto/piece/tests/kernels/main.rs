//! Compares each kernel, with both instruction sets, against Arrow's kernels on the original array.

mod columns;
mod filters;
mod key_sets;
mod reads;
