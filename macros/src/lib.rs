//! Procedural macros of Flightcache's own crates. They are no part of its API.

mod async_impl;
mod version;

use proc_macro::TokenStream;

/// Implements a trait that was declared with `#[async_trait]`. Use it in place of that attribute wherever a method's
/// future holds types of `DataFusion`: it compiles many times as fast. docs/decisions/0042-build-time.md has the reason.
///
/// The type must be defined in the calling crate, and the methods must neither be generic nor name associated types as
/// `Self::…`.
#[proc_macro_attribute]
pub fn async_impl(_: TokenStream, item: TokenStream) -> TokenStream {
    async_impl::expand(syn::parse_macro_input!(item))
}

/// Expands to what `--version` prints after a program's name, such as `0.1.3 (8203975a1)`.
///
/// Call it only in a program's `main.rs`, since the calling crate is compiled again after each commit.
#[proc_macro]
pub fn version(_: TokenStream) -> TokenStream {
    version::expand()
}
