//! Splits each `async fn` of a trait's implementation in two:
//!
//! ```text
//!  impl Type           { fn trait_scan<'call>(&'call self, …) -> Pin<Box<dyn Future + Send + 'call>> { Box::pin(async move { BODY }) } }
//!  impl Trait for Type { fn scan<'life0, 'call>(&'life0 self, …) -> … where 'life0: 'call { Self::trait_scan(self, …) } }
//! ```
//!
//! Only the trait method has the `where` clauses that `#[async_trait]` declares. It contains no async block, so the compiler
//! does not have to prove a future `Send` under those clauses.

use proc_macro::TokenStream;
use quote::{format_ident, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{FnArg, ImplItem, ImplItemFn, ItemImpl, Lifetime, ReturnType, Signature, TypeReference, parse_quote};

pub(crate) fn expand(mut of_trait: ItemImpl) -> TokenStream {
    let Some(name) = of_trait.trait_.as_ref().and_then(|(path, _)| path.segments.last()) else {
        return quote!(compile_error!("async_impl belongs on the implementation of a trait");).into();
    };
    let prefix = name.ident.to_string().to_lowercase();
    let mut bodies = Vec::new();
    for item in &mut of_trait.items {
        if let ImplItem::Fn(method) = item
            && method.sig.asyncness.take().is_some()
        {
            bodies.push(split(method, &prefix));
        }
    }
    let (generics, _, bounds) = of_trait.generics.split_for_impl();
    let self_type = &of_trait.self_ty;
    quote! {
        #of_trait

        // The trait dictates these signatures.
        #[allow(clippy::needless_pass_by_value, clippy::ptr_arg, clippy::too_many_arguments, clippy::unused_self)]
        impl #generics #self_type #bounds { #(#bodies)* }
    }
    .into()
}

/// Moves the body of the trait method `method` into a new inherent method, which is returned. `method` is rewritten to call the
/// new method.
fn split(method: &mut ImplItemFn, prefix: &str) -> ImplItemFn {
    let output = match &method.sig.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => quote!(#output),
    };
    method.sig.output = parse_quote!(-> ::core::pin::Pin<Box<dyn ::core::future::Future<Output = #output> + Send + 'call>>);

    let mut inherent = method.clone();
    let name = format_ident!("{prefix}_{}", method.sig.ident);
    let body = &method.block.stmts;
    inherent.sig.ident = name.clone();
    inherent.sig.generics = parse_quote!(<'call>);
    inherent.block = parse_quote!({
        Box::pin(async move {
            // An async block takes its type from its first `return`. This unreachable `return` fixes the type, so later returns
            // are coerced as in a function.
            if let Some(never) = None::<#output> {
                return never;
            }
            #(#body)*
        })
    });
    name_lifetimes(&mut inherent.sig, |_| parse_quote!('call));

    let lifetimes = name_lifetimes(&mut method.sig, |at| Lifetime::new(&format!("'life{at}"), name.span()));
    method.sig.generics = parse_quote!(<#(#lifetimes,)* 'call>);
    method.sig.generics.where_clause = parse_quote!(where #(#lifetimes: 'call,)* Self: 'call);
    let arguments = method.sig.inputs.iter_mut().enumerate().map(|(at, input)| match input {
        FnArg::Receiver(receiver) => receiver.self_token.into(),
        FnArg::Typed(typed) => {
            let argument = format_ident!("argument_{at}");
            typed.pat = parse_quote!(#argument);
            argument
        }
    });
    method.block = parse_quote!({ Self::#name(#(#arguments),*) });
    inherent
}

/// Names the elided lifetimes of the arguments from left to right, as `#[async_trait]` does, and returns them.
fn name_lifetimes(signature: &mut Signature, name: impl Fn(usize) -> Lifetime) -> Vec<Lifetime> {
    let mut namer = LifetimeNamer { name, named: Vec::new() };
    for input in &mut signature.inputs {
        namer.visit_fn_arg_mut(input);
    }
    namer.named
}

struct LifetimeNamer<F> {
    name: F,
    named: Vec<Lifetime>,
}

impl<F: Fn(usize) -> Lifetime> VisitMut for LifetimeNamer<F> {
    fn visit_receiver_kind_mut(&mut self, receiver: &mut syn::ReceiverKind) {
        if let syn::ReceiverKind::Reference(_, lifetime, _) = receiver {
            lifetime.get_or_insert_with(|| parse_quote!('_));
        }
        visit_mut::visit_receiver_kind_mut(self, receiver);
    }

    fn visit_type_reference_mut(&mut self, reference: &mut TypeReference) {
        reference.lifetime.get_or_insert_with(|| parse_quote!('_));
        visit_mut::visit_type_reference_mut(self, reference);
    }

    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = (self.name)(self.named.len());
            self.named.push(lifetime.clone());
        }
    }
}
