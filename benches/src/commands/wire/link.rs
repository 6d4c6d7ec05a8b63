//! Simulates a network link with two network namespaces, one for each end, joined by a rate-limited pair of virtual
//! interfaces.

use std::path::Path;
use std::process::Command;

/// Selects the server's or the client's network namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkEnd {
    Server,
    Client,
}

/// A rate-limited link between two network namespaces. Dropping it deletes the namespaces.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) rate: String,
    /// The names of the server's and the client's namespace.
    namespaces: [String; 2],
}

impl Link {
    /// The server's IP address on the link.
    pub(super) const HOST: &str = "10.203.77.1";

    /// Creates the namespaces and a link that is limited to `rate`. Fails if this process lacks the privileges.
    pub(super) fn up(rate: &str) -> Result<Self, String> {
        let name = |end| format!("fcwire{}{end}", std::process::id());
        let link = Self { rate: rate.to_owned(), namespaces: [name("s"), name("c")] };
        let [server, client] = &link.namespaces;
        ip(&["netns", "add", server])?;
        ip(&["netns", "add", client])?;
        ip(&["-n", server, "link", "add", "eth0", "mtu", "9000", "type", "veth", "peer", "name", "eth0", "netns", client])?;
        for (namespace, address) in [(server, "10.203.77.1/24"), (client, "10.203.77.2/24")] {
            ip(&["-n", namespace, "addr", "add", address, "dev", "eth0"])?;
            for device in ["lo", "eth0"] {
                ip(&["-n", namespace, "link", "set", device, "mtu", "9000", "up"])?;
            }
            run("tc", &["-n", namespace, "qdisc", "add", "dev", "eth0", "root", "handle", "1:", "htb", "default", "1"])?;
            let class = ["-n", namespace, "class", "add", "dev", "eth0", "parent", "1:", "classid", "1:1", "htb"];
            run("tc", &[&class[..], &["rate", rate, "burst", "256kb", "cburst", "256kb", "quantum", "60000"]].concat())?;
        }
        Ok(link)
    }

    /// Returns a command that runs `program` in the namespace of `end`, or directly if there is no link. `ip` replaces
    /// itself with the program, so the child's process id is the program's.
    pub(super) fn command(link: Option<&Self>, end: LinkEnd, program: &Path) -> Command {
        let Some(link) = link else { return Command::new(program) };
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &link.namespaces[usize::from(end == LinkEnd::Client)]]).arg(program);
        command
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        for namespace in &self.namespaces {
            // The namespace may not exist if the setup failed.
            let _ = ip(&["netns", "del", namespace]);
        }
    }
}

fn ip(words: &[&str]) -> Result<(), String> {
    run("ip", words)
}

fn run(program: &str, words: &[&str]) -> Result<(), String> {
    let output = Command::new(program).args(words).output().map_err(|e| format!("{program}: {e}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("{program} {}: {}", words.join(" "), String::from_utf8_lossy(&output.stderr).trim()))
}
