//! The `log` lesson: every node replicates the same log.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use futures::future::try_join_all;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::kv::BatchOperation;
use image_cloud_base::protocol::ledger::KvResult;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::time::now;
use image_cloud_base::units::format::listed;
use image_cloud_client::Cluster;

use super::cluster::{Class, all, others};
use super::kv::{get, put, write};
use super::transcript::{Notes, Step};

const COLOR: &str = "color";
/// Number of log entries to display.
const SHOWN: usize = 3;
const VISITS: usize = 10;

pub async fn give(class: &mut Class, notes: &mut Notes) -> Result<()> {
    let follower = others(&[class.first.node])[0];
    one_node_sets_a_key(class, notes, follower).await?;
    the_logs_are_equal(class, notes).await?;
    all_count_at_once(class, notes).await?;
    one_of_two_writers_loses(class, notes, follower).await
}

async fn one_node_sets_a_key(class: &Class, notes: &mut Notes, follower: NodeId) -> Result<()> {
    let other_nodes = others(&[follower]);
    notes.begin(Step {
        title: "One node is told, and all know",
        done: format!(
            "Node {follower} is asked to set a key. It hands this on to node {}, the coordinator, which writes it into its log and \
             sends it to all. When a majority has it on disk it is done, and node {follower} answers.",
            class.first.node
        ),
        watch_for: "each of the other nodes gives the new value",
        by_hand: vec![
            format!("client set {COLOR} blue --node {follower}"),
            format!("client get {COLOR} --node {}", other_nodes[0]),
        ],
        ..Step::default()
    })
    .await;
    let written = write(&class.cluster.only(follower).await?, vec![put(COLOR, "blue")]).await?;
    notes.saw(format!("node {follower}: done, as entry {} of the log", written.commit));
    the_color_is(class, notes, &other_nodes, "blue").await?;
    notes.kept(format!("Set at node {follower}, and read at nodes {}.", listed(&other_nodes)));
    Ok(())
}

/// Checks that each of `nodes` returns the expected color.
async fn the_color_is(class: &Class, notes: &mut Notes, nodes: &[NodeId], expected: &str) -> Result<()> {
    for node in nodes {
        let found = get(&class.cluster.only(*node).await?, COLOR).await?;
        notes.saw(format!("node {node}: {found}"));
        ensure!(found == expected, "node {node} says {found}, not {expected}");
    }
    Ok(())
}

async fn the_logs_are_equal(class: &Class, notes: &mut Notes) -> Result<()> {
    notes.begin(Step {
        title: "The logs are equal",
        done: "A node learns things from its log only, entry by entry. So nodes with equal logs know the same. To compare that, each node makes \
               a hash of all it knows: a short fingerprint, which one different letter would change."
            .to_owned(),
        watch_for: "all nodes have the same number of entries and the same hash",
        by_hand: vec!["client log".to_owned(), "client hash".to_owned()],
        ..Step::default()
    })
    .await;
    for row in class.log().await.iter().rev().take(SHOWN).rev() {
        notes.saw(format!("entry {}, term {}: {}", row.entry, row.term, row.does));
    }
    notes.kept(class.equal().await?);
    Ok(())
}

async fn all_count_at_once(class: &Class, notes: &mut Notes) -> Result<()> {
    notes.begin(Step {
        title: "All nodes are told at once",
        done: format!(
            "Each node is asked {VISITS} times to add 1 to the same counter, all of them at the same time. Without a common order two nodes would \
             read the same number, both add 1 to it, and one visit would be lost. The log puts them one behind the other."
        ),
        watch_for: "no number comes twice, and none is left out",
        by_hand: vec![
            "for n in 1 2 3 4 5; do client incr visits --node $n & done; wait".to_owned(),
            "client get visits".to_owned(),
        ],
        ..Step::default()
    })
    .await;
    let began = now();
    let counting = all().into_iter().map(async |node| count(&class.cluster.only(node).await?).await);
    let sums: Vec<i64> = try_join_all(counting).await?.concat();
    let took = now().since(began).as_millis();
    let different = BTreeSet::from_iter(&sums);
    let (first, last) = different.first().zip(different.last()).context("nobody has counted")?;
    notes.saw(format!("{} answers in {took} ms, with the numbers from {first} to {last}", sums.len()));
    let is_complete = different.len() == sums.len() && (**first, **last) == (1, sums.len() as i64);
    ensure!(is_complete, "{} visits gave {} different numbers, up to {last}", sums.len(), different.len());
    notes.kept(format!("{} visits, {} different numbers. {}", sums.len(), different.len(), class.equal().await?));
    Ok(())
}

/// Increments the counter sequentially and returns its value after each increment.
async fn count(cluster: &Cluster) -> Result<Vec<i64>> {
    let mut sums = Vec::new();
    for _ in 0..VISITS {
        let written =
            write(cluster, vec![BatchOperation::Add { key: "visits".to_owned(), by: 1, floor: None }]).await?;
        match written.results[..] {
            [KvResult::Sum(sum)] => sums.push(sum),
            _ => bail!("a node counted, and answered {:?}", written.results),
        }
    }
    Ok(sums)
}

async fn one_of_two_writers_loses(class: &Class, notes: &mut Notes, one: NodeId) -> Result<()> {
    let sides = [(one, "red"), (others(&[one])[0], "green")];
    notes.begin(Step {
        title: "Two want the same, and one loses",
        done: "Two nodes are asked at the same time to change the color, but only if it is still blue. Whoever comes first in the log wins. When \
               it is the other one's turn, the color is no longer blue, at no node."
            .to_owned(),
        watch_for: "one is done, the other is refused, and all nodes have the winner's color",
        by_hand: vec![
            format!("client cas {COLOR} blue {} --node {} &", sides[0].1, sides[0].0),
            format!("client cas {COLOR} blue {} --node {}", sides[1].1, sides[1].0),
            format!("client get {COLOR}"),
        ],
        ..Step::default()
    })
    .await;
    let swaps = sides.map(async |(node, color)| {
        let is_blue = BatchOperation::Require {
            key: COLOR.to_owned(),
            present: None,
            mod_revision: None,
            value: Some("blue".to_owned()),
        };
        anyhow::Ok((node, color, write(&class.cluster.only(node).await?, vec![is_blue, put(COLOR, color)]).await))
    });
    let mut winners = Vec::new();
    for (node, color, outcome) in try_join_all(swaps).await? {
        match outcome {
            Ok(written) => {
                notes.saw(format!("node {node}: {color}, as entry {} of the log", written.commit));
                winners.push(color);
            }
            Err(error) if error.refusal() == Some(ProblemCode::Conflict) => {
                notes.saw(format!("node {node}: not {color}: {}", error.reason()));
            }
            Err(error) => return Err(error.into()),
        }
    }
    let [winner] = winners[..] else { bail!("{} of two were done", winners.len()) };
    the_color_is(class, notes, &all(), winner).await?;
    notes.kept(format!("It is {winner} everywhere. {}", class.equal().await?));
    Ok(())
}
