//! Builds the version string from the release number and the commit that is being built.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::TokenStream;
use quote::quote;

pub(crate) fn expand() -> TokenStream {
    let root = Path::new(&env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default()).join("..");
    let (commit, log) = checkout(&root).unzip();
    let commit = commit.as_deref().unwrap_or("unknown commit");
    // Include git's reflog, so that Cargo rebuilds after each commit. Cargo tracks included files, and git appends to the
    // reflog whenever HEAD moves.
    let watched = log.as_deref().filter(|log| log.is_file()).and_then(Path::to_str).into_iter();
    quote!({
        #(const _: &[u8] = include_bytes!(#watched);)*
        concat!(env!("CARGO_PKG_VERSION"), " (", #commit, ")")
    })
    .into()
}

/// Returns the commit of the checkout at `root`, and the path of its reflog.
fn checkout(root: &Path) -> Option<(String, PathBuf)> {
    let arguments = ["rev-parse", "--show-prefix", "--git-path", "logs/HEAD", "HEAD"];
    let output = Command::new("git").current_dir(root).args(arguments).output().ok().filter(|output| output.status.success())?;
    let output = String::from_utf8(output.stdout).ok()?;
    // The first line of git's output is the project's path within the repository. If it is not empty, the sources were copied
    // into another project's repository, whose commit id would be misleading.
    let ["", log, commit] = output.lines().collect::<Vec<_>>()[..] else { return None };
    Some((commit.get(..9)?.to_owned(), root.join(log)))
}
