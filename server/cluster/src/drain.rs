//! The action `flightcache.drain`. A node either drains itself, or identifies the node to forward the request to. A
//! request is forwarded at most once.

use flightcache_proto::action::DrainRequest;
use flightcache_proto::{Error, ErrorKind, Node, NodeState, Result, SlotMap};

use super::Cluster;

#[derive(Debug)]
pub enum DrainedNode {
    /// This node itself is the node to drain. The value describes the node in its new state, `Draining`.
    Own(Node),
    /// Another node is the target, and the caller must forward the request to it.
    Other(Node),
}

impl Cluster {
    /// Finds the node that `request` names. If that is this node, starts draining it, so that it gives up its slots.
    pub fn drain_node(&self, request: &DrainRequest) -> Result<DrainedNode> {
        if self.gossip.is_none() {
            return Err(Error::invalid("this server is in no cluster: there is no other node to take over"));
        }
        let node = named(&self.all_zones_map(), &request.node)?;
        if node.id == self.id {
            flightcache_base::log!(info, "drain");
            self.drain();
            return Ok(DrainedNode::Own(Node { state: NodeState::Draining, ..node }));
        }
        if request.passed_on {
            return Err(Error::new(
                ErrorKind::NotFound,
                format!("the request to drain node {} was forwarded to the wrong node, {}", node.id, self.id),
            ));
        }
        Ok(DrainedNode::Other(node))
    }
}

/// Returns the node whose id starts with `prefix`. Fails unless exactly one node matches.
fn named(map: &SlotMap, prefix: &str) -> Result<Node> {
    let mut nodes = map.nodes().iter().filter(|node| !prefix.is_empty() && node.id.starts_with(prefix));
    match (nodes.next(), nodes.next()) {
        (Some(node), None) => Ok(node.clone()),
        (None, _) => Err(Error::new(ErrorKind::NotFound, format!("no node's id begins with {prefix:?}"))),
        (Some(_), Some(_)) => Err(Error::invalid(format!("more than one node's id begins with {prefix:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_node_is_named_by_what_is_its_own() {
        let node = |id: &str| Node { id: id.into(), ..Node::default() };
        let map = SlotMap::new(1, ["abc", "abd", "xyz"].map(node).into(), 1, BTreeMap::new()).unwrap();
        assert_eq!(named(&map, "x").unwrap().id, "xyz");
        assert_eq!(named(&map, "abd").unwrap().id, "abd");
        assert_eq!(named(&map, "ab").unwrap_err().kind, ErrorKind::InvalidRequest);
        for missing in ["", "abcd", "q"] {
            assert_eq!(named(&map, missing).unwrap_err().kind, ErrorKind::NotFound);
        }
    }

    #[test]
    fn a_node_alone_does_not_drain() {
        let alone = Cluster::fixed(SlotMap::single(1, Node { id: "a".into(), ..Node::default() }));
        let request = DrainRequest { node: "a".into(), passed_on: false };
        assert_eq!(alone.drain_node(&request).unwrap_err().kind, ErrorKind::InvalidRequest);
    }
}
