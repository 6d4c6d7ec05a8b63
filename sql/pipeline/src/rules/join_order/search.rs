//! The search for the cheapest tree of joins.
//!
//! 1. While there are more than [`MAX_EXACT_TREES`] trees, the two that look best are joined.
//! 2. Dynamic programming finds the cheapest tree for each connected set of the remaining ones.
//! 3. Trees that no condition connects are joined last, the smallest product first.
//!
//! Costs are in units of one row that probes a hash table.

use std::rc::Rc;

use datafusion::common::{JoinType, Result, internal_datafusion_err};

use super::graph::{Attachment, JoinGraph, Set, is_subset};
use super::sizes::Sizes;

/// Maximum number of trees to order by dynamic programming, which examines 3ⁿ / 2 splits for n trees.
const MAX_EXACT_TREES: usize = 10;
/// Cost of a row that a join's dynamic filter drops at the scan, relative to the cost of a row that passes the filter.
const FILTERED_ROW: f64 = 0.05;
/// The cost of comparing two rows in a join without keys.
const NESTED_LOOP_PAIR: f64 = 0.25;

/// Returns the cost of inserting rows into a hash table.
pub(in crate::rules) fn build_cost(rows: f64, row_bytes: f64) -> f64 {
    rows * (3.0 + row_bytes / 16.0)
}

/// Returns the cost of materialising a join's output.
fn output_cost(rows: f64, row_bytes: f64) -> f64 {
    rows * (0.5 + row_bytes / 32.0)
}

/// A join tree over a subset of the relations, with its estimated size and cost.
pub(super) struct Tree {
    pub(super) relations: Set,
    /// The build and probe sides of an inner join, or the preserved side and the other side of a semi, anti or left join. `None`
    /// for a leaf.
    pub(super) inputs: Option<[Rc<Tree>; 2]>,
    neighbors: Set,
    rows: f64,
    payload_bytes: f64,
    cost: Cost,
}

#[derive(Clone, Copy)]
struct Cost {
    /// Cost of building the hash tables, including the cost of their inputs.
    builds: f64,
    /// Cost of streaming rows from a scan through all probes. A key filter from a higher join can reduce it.
    stream: f64,
}

impl Cost {
    fn total(self) -> f64 {
        self.builds + self.stream
    }
}

/// How two trees can be joined.
#[derive(Clone, Copy)]
enum Link<'a> {
    Keys,
    Condition,
    Product,
    /// One of the trees is the right input of this semi, anti or left join.
    Attachment(&'a Attachment),
}

/// A score that the greedy search minimises, computed from the row counts of a join and of its larger input.
type Rank = fn(f64, f64) -> f64;
const SMALLEST: Rank = |rows, _| rows;
const MOST_REDUCING: Rank = |rows, input| rows / input;

struct Search<'a> {
    graph: &'a JoinGraph,
    sizes: &'a Sizes,
}

pub(super) fn cheapest(graph: &JoinGraph, sizes: &Sizes) -> Result<Rc<Tree>> {
    let search = Search { graph, sizes };
    let ranks: &[Rank] = if graph.relations.len() > MAX_EXACT_TREES { &[SMALLEST, MOST_REDUCING] } else { &[SMALLEST] };
    let trees = ranks.iter().filter_map(|rank| search.run(*rank));
    trees
        .min_by(|a, b| a.cost.total().total_cmp(&b.cost.total()))
        .ok_or_else(|| internal_datafusion_err!("joins without an order"))
}

impl<'a> Search<'a> {
    fn run(&self, rank: Rank) -> Option<Rc<Tree>> {
        let mut trees: Vec<_> = (0..self.graph.relations.len()).map(|at| Rc::new(self.leaf(at))).collect();
        while trees.len() > MAX_EXACT_TREES {
            self.join_best_pair(&mut trees, rank)?;
        }
        let mut trees = self.join_connected(&trees);
        while trees.len() > 1 {
            self.join_best_pair(&mut trees, SMALLEST)?;
        }
        trees.pop()
    }

    fn leaf(&self, at: usize) -> Tree {
        let size = &self.sizes.relations[at];
        let rows = size.estimate.rows;
        let cost = Cost { builds: 0.0, stream: output_cost(rows, size.estimate.row_bytes()) + 2.0 * size.estimate.work };
        Tree { relations: 1 << at, inputs: None, neighbors: size.neighbors, rows, payload_bytes: size.payload_bytes, cost }
    }

    /// Replaces the pair of trees with the lowest `rank` by their join. A joinable pair always exists: either two trees can be
    /// inner-joined, or the first remaining semi, anti or left join can be applied.
    fn join_best_pair(&self, trees: &mut Vec<Rc<Tree>>, rank: Rank) -> Option<()> {
        let pairs = (0..trees.len()).flat_map(|second| (0..second).map(move |first| (first, second)));
        let linked = pairs.filter_map(|(first, second)| Some((first, second, self.link(&trees[first], &trees[second])?)));
        let mut linked: Vec<_> = linked.collect();
        let is_product = |link: &Link<'_>| matches!(link, Link::Product);
        if !linked.iter().all(|(.., link)| is_product(link)) {
            linked.retain(|(.., link)| !is_product(link));
        }
        let ranked = linked.into_iter().map(|(first, second, link)| {
            let [a, b] = [&trees[first], &trees[second]];
            let rows = self.sizes.rows(a.relations | b.relations);
            (rank(rows, a.rows.max(b.rows)), first, second, link, rows)
        });
        let (_, first, second, link, rows) = ranked.min_by(|a, b| a.0.total_cmp(&b.0))?;
        let other = trees.remove(second);
        trees[first] = Rc::new(self.join(&trees[first], &other, link, rows));
        Some(())
    }

    /// Splits `trees` into the largest sets that can be joined without a cross product, and returns the cheapest join tree for
    /// each set.
    fn join_connected(&self, trees: &[Rc<Tree>]) -> Vec<Rc<Tree>> {
        // `best[set]` is the cheapest join of a subset of `trees`. Bit `i` of `set` stands for `trees[i]`.
        let mut best: Vec<Option<Rc<Tree>>> = vec![None; 1 << trees.len()];
        for set in 1..best.len() {
            if set.is_power_of_two() {
                best[set] = Some(Rc::clone(&trees[set.trailing_zeros() as usize]));
                continue;
            }
            let mut cheapest: Option<Tree> = None;
            // To visit each split only once, exclude the set's first tree from the second part.
            let others = set & (set - 1);
            let mut part = others;
            while part != 0 {
                if let (Some(a), Some(b)) = (&best[set ^ part], &best[part])
                    && let Some(link) = self.link(a, b).filter(|link| !matches!(link, Link::Product))
                {
                    let rows = cheapest.as_ref().map_or_else(|| self.sizes.rows(a.relations | b.relations), |tree| tree.rows);
                    let tree = self.join(a, b, link, rows);
                    if cheapest.as_ref().is_none_or(|other| tree.cost.total() < other.cost.total()) {
                        cheapest = Some(tree);
                    }
                }
                part = (part - 1) & others;
            }
            best[set] = cheapest.map(Rc::new);
        }
        let mut largest = Vec::new();
        let mut left = best.len() - 1;
        while let Some(set) = (1..=left).filter(|set| set & !left == 0 && best[*set].is_some()).max_by_key(|set| set.count_ones())
        {
            largest.extend(best[set].take());
            left ^= set;
        }
        largest
    }

    /// Returns how two trees can be joined, or `None` if other relations must be joined first.
    fn link(&self, a: &Tree, b: &Tree) -> Option<Link<'a>> {
        match (self.graph.attachment(a.relations), self.graph.attachment(b.relations)) {
            (Some(_), Some(_)) => None,
            (Some(join), None) => is_subset(join.requires, b.relations).then_some(Link::Attachment(join)),
            (None, Some(join)) => is_subset(join.requires, a.relations).then_some(Link::Attachment(join)),
            (None, None) if a.neighbors & b.relations != 0 => Some(Link::Keys),
            (None, None) => {
                let mut link = Link::Product;
                for condition in self.graph.conditions.iter().filter(|condition| condition.applies_at(a.relations, b.relations)) {
                    if condition.is_key(a.relations, b.relations) || condition.is_key(b.relations, a.relations) {
                        return Some(Link::Keys);
                    }
                    link = Link::Condition;
                }
                Some(link)
            }
        }
    }

    /// Joins two trees, with the cheaper build side.
    fn join(&self, a: &Rc<Tree>, b: &Rc<Tree>, link: Link<'_>, rows: f64) -> Tree {
        let payload_bytes = a.payload_bytes + b.payload_bytes;
        let output = output_cost(rows, payload_bytes);
        let (inputs, cost) = if let Link::Attachment(join) = link {
            let inputs = if self.graph.attachment(a.relations).is_some() { [b, a] } else { [a, b] };
            (inputs, self.attachment_cost(inputs[0], inputs[1], join, output))
        } else {
            let cost = |build: &Tree, probe: &Tree| match link {
                Link::Keys => hash_join_cost(build, probe, rows / probe.rows, output),
                _ => nested_loop_cost(build, probe, output),
            };
            let costs = [cost(a, b), cost(b, a)];
            if costs[0].total() <= costs[1].total() { ([a, b], costs[0]) } else { ([b, a], costs[1]) }
        };
        Tree {
            relations: a.relations | b.relations,
            inputs: Some(inputs.map(Rc::clone)),
            neighbors: a.neighbors | b.neighbors,
            rows,
            payload_bytes,
            cost,
        }
    }

    fn attachment_cost(&self, preserved: &Tree, attached: &Tree, join: &Attachment, output: f64) -> Cost {
        if join.on.is_empty() {
            return nested_loop_cost(attached, preserved, output);
        }
        let domain = self.sizes.relations[attached.relations.trailing_zeros() as usize].key_domain;
        let preserved_builds = hash_join_cost(preserved, attached, preserved.rows / domain, output);
        // Only a semi join can filter its preserved side by the other side's keys. Anti and left joins must return the unmatched
        // rows.
        let passing = if join.join_type == JoinType::LeftSemi { attached.rows / domain } else { 1.0 };
        let attached_builds = hash_join_cost(attached, preserved, passing, output);
        // The operator for `NOT IN` can only build its hash table from the preserved side.
        if join.null_aware || preserved_builds.total() < attached_builds.total() { preserved_builds } else { attached_builds }
    }
}

/// Returns the cost of a hash join. `passing` is the fraction of probe rows whose key exists on the build side.
fn hash_join_cost(build: &Tree, probe: &Tree, passing: f64, output: f64) -> Cost {
    let passing = FILTERED_ROW + (1.0 - FILTERED_ROW) * passing.min(1.0);
    Cost {
        builds: probe.cost.builds + build.cost.total() + build_cost(build.rows, build.payload_bytes),
        stream: (probe.cost.stream + probe.rows) * passing + output,
    }
}

fn nested_loop_cost(build: &Tree, probe: &Tree, output: f64) -> Cost {
    Cost {
        builds: probe.cost.builds + build.cost.total() + build_cost(build.rows, build.payload_bytes),
        stream: probe.cost.stream + build.rows * probe.rows * NESTED_LOOP_PAIR + output,
    }
}
