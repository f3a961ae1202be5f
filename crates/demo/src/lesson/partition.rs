//! The `partition` lesson: splits the cluster into a majority and a minority.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::try_join_all;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::network_faults::LinkFault;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::status::NodeStatus;
use image_cloud_base::units::format::listed;
use image_cloud_client::observe::describe::nodes;
use image_cloud_client::observe::{Held, LogRow};
use tokio::time::timeout;

use super::cluster::{Class, all, as_argument, others};
use super::kv::{get, list, put, write};
use super::transcript::{Notes, Step};

const PREFIX: &str = "side/";
const KEY_OF_SMALLER: &str = "side/smaller";
const KEY_OF_LARGER: &str = "side/larger";

pub async fn give(class: &mut Class, notes: &mut Notes) -> Result<()> {
    let mut smaller = [class.first.node, others(&[class.first.node])[0]];
    smaller.sort_unstable();
    let larger = others(&smaller);
    the_coordinator_is_cut_off(class, notes, &smaller, &larger).await?;
    the_smaller_side_decides_nothing(class, notes, &smaller).await?;
    the_larger_side_goes_on(class, notes, &larger).await?;
    the_links_are_healed(class, notes).await
}

async fn the_coordinator_is_cut_off(
    class: &Class,
    notes: &mut Notes,
    smaller: &[NodeId],
    larger: &[NodeId],
) -> Result<()> {
    let first = class.first;
    notes.begin(Step {
        title: "The coordinator is cut off",
        done: format!(
            "All links between nodes {} and nodes {} are cut, as if somebody had pulled the cable between two rooms. Node {} coordinates, and is \
             on the smaller side. At this very moment it is asked to set a key, and writes that into its log. Whoever uses the cluster still reaches \
             every node.",
            listed(smaller),
            listed(larger),
            first.node
        ),
        watch_for: "the larger side names another coordinator, in a later term",
        by_hand: vec![
            format!("client partition {}/{}", as_argument(smaller), as_argument(larger)),
            format!("client set {KEY_OF_SMALLER} early --node {} --timeout 1s", first.node),
            "client status".to_owned(),
        ],
        ..Step::default()
    })
    .await;
    // Cut each link at both ends.
    let cut = async |node: NodeId, others: &[NodeId]| {
        let cut = |peer: &NodeId| LinkFault { cut_in: true, cut_out: true, ..LinkFault::none(*peer) };
        class.cluster.set_faults(node, &others.iter().map(cut).collect::<Vec<_>>()).await
    };
    try_join_all(all().into_iter().map(|node| cut(node, if smaller.contains(&node) { larger } else { smaller })))
        .await?;
    // The old coordinator has not detected the partition yet. It appends this write to its log but can never commit it.
    let alone = class.cluster.only(first.node).await?;
    let _ = timeout(Duration::from_millis(200), write(&alone, vec![put(KEY_OF_SMALLER, "early")])).await;
    let second = class.agreed(larger, Some(first)).await?;
    notes.kept(format!(
        "Node {} led in term {}. Now nodes {} name node {} in term {}.",
        first.node,
        first.term,
        listed(larger),
        second.node,
        second.term
    ));
    Ok(())
}

async fn the_smaller_side_decides_nothing(class: &Class, notes: &mut Notes, smaller: &[NodeId]) -> Result<()> {
    let asked = class.first.node;
    notes.begin(Step {
        title: "The smaller side decides nothing",
        done: format!(
            "Node {asked}, the old coordinator, is asked to set a key. If it did, there would be two truths, one on each side: that is called a \
             split brain. But two of five nodes are no majority, so it must refuse. What it has noted down all the same is thrown away later."
        ),
        watch_for: "the write is refused, and its side commits nothing",
        by_hand: vec![format!("client set {KEY_OF_SMALLER} here --node {asked}")],
        ..Step::default()
    })
    .await;
    // Wait until the old coordinator has detected the loss of quorum.
    let has_no_quorum = |status: &NodeStatus| status.node == asked && status.without_quorum_ms.is_some();
    let before = class.until(smaller, |statuses| statuses.iter().any(has_no_quorum).then(|| statuses.to_vec())).await?;
    match write(&class.cluster.only(asked).await?, vec![put(KEY_OF_SMALLER, "here")]).await {
        Ok(written) => bail!("node {asked} did it, as entry {} of the log", written.commit),
        Err(error) if matches!(error.refusal(), Some(ProblemCode::NoQuorum | ProblemCode::OutcomeUnknown)) => {
            notes.saw(format!("node {asked}: {}", error.reason()));
        }
        Err(error) => return Err(error.into()),
    }
    let after = class.until(smaller, |statuses| Some(statuses.to_vec())).await?;
    for (before, after) in before.iter().zip(&after) {
        let node = after.node;
        notes.saw(format!("node {node} had {} committed entries before, and has {} now", before.commit, after.commit));
        ensure!(before.commit == after.commit, "node {node} has committed something");
    }
    notes.kept(format!("Node {asked} refused, and nodes {} committed nothing.", listed(smaller)));
    Ok(())
}

async fn the_larger_side_goes_on(class: &Class, notes: &mut Notes, larger: &[NodeId]) -> Result<()> {
    let asked = larger[0];
    notes
        .begin(Step {
            title: "The larger side goes on",
            done: format!(
                "Node {asked} is asked the same. Three of five nodes are a majority, and need nobody else to decide."
            ),
            watch_for: "the write is done, and each node of that side has the value",
            by_hand: vec![
                format!("client set {KEY_OF_LARGER} here --node {asked}"),
                format!("client get {KEY_OF_LARGER} --node {}", larger[1]),
            ],
            ..Step::default()
        })
        .await;
    let written = write(&class.cluster.only(asked).await?, vec![put(KEY_OF_LARGER, "here")]).await?;
    notes.saw(format!("node {asked}: done, as entry {} of the log", written.commit));
    for node in larger {
        notes.saw(format!(
            "node {node}: {KEY_OF_LARGER} is {}",
            get(&class.cluster.only(*node).await?, KEY_OF_LARGER).await?
        ));
    }
    notes.kept(format!("Set at node {asked}, and read at nodes {}.", listed(larger)));
    Ok(())
}

async fn the_links_are_healed(class: &Class, notes: &mut Notes) -> Result<()> {
    notes.begin(Step {
        title: "The links are healed",
        done: "Both sides hear one another again. The later term counts, so the old coordinator follows the new one, and the smaller side gets \
               what it has missed."
            .to_owned(),
        watch_for: "one coordinator, and at every node the larger side's key and no other",
        by_hand: vec!["client log".to_owned(), "client heal".to_owned(), "client log".to_owned(), format!("client list {PREFIX}")],
        ..Step::default()
    })
    .await;
    let is_early = |row: &LogRow| row.does.contains("early");
    let log = class.log().await;
    let early =
        log.into_iter().find(is_early).context("no log has what the old coordinator wrote when it was cut off")?;
    let has_it = early.nodes.iter().filter(|(_, held)| **held != Held::Missing).map(|(node, _)| *node);
    notes.saw(format!(
        "before: entry {} of term {} is “{}”, at {} alone",
        early.entry,
        early.term,
        early.does,
        nodes(&has_it.collect::<Vec<_>>())
    ));
    try_join_all(all().into_iter().map(|node| class.cluster.set_faults(node, &[]))).await?;
    let last = class.agreed(&all(), Some(class.first)).await?;
    let equal = class.equal().await?;
    let log = class.log().await;
    ensure!(!log.iter().any(is_early), "an entry that no majority had is still there");
    if let Some(now) = log.iter().find(|row| row.entry == early.entry) {
        notes.saw(format!("after: entry {} of term {} is “{}”, at all nodes", now.entry, now.term, now.does));
    }
    for node in all() {
        let keys: Vec<String> = list(&class.cluster.only(node).await?, PREFIX).await?.into_keys().collect();
        notes.saw(format!("node {node} has {}", keys.join(", ")));
        ensure!(keys == [KEY_OF_LARGER], "node {node} should have {KEY_OF_LARGER} alone");
    }
    notes.kept(format!("All name node {} in term {}. {equal}", last.node, last.term));
    Ok(())
}
