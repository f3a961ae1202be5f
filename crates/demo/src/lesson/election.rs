//! The `election` lesson: fails the coordinator and observes the failover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use image_cloud_base::id::{NodeId, Term};
use image_cloud_base::protocol::election::ElectionResult;
use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::protocol::state_sync::FailCommand;
use image_cloud_base::protocol::status::Leadership;
use image_cloud_base::time::unix_millis;
use image_cloud_base::units::format::listed;
use image_cloud_client::FailTarget;

use super::cluster::{Class, all, others};
use super::transcript::{Notes, Step};

/// Use the maximum duration because learners may read slowly. The next step ends the failure early.
const FAILURE: Duration = FailCommand::LONGEST;
/// Attempts to fetch an election record, which is replicated through the log shortly after the new coordinator is
/// known.
const ATTEMPTS: u32 = 100;
const RETRY_PAUSE: Duration = Duration::from_millis(20);

pub async fn give(class: &mut Class, notes: &mut Notes) -> Result<()> {
    let first = the_first_coordinator(class, notes).await?;
    let second = the_coordinator_fails(class, notes, first).await?;
    the_failed_node_comes_back(class, notes, first.node, second).await?;
    one_in_each_term(class, notes).await
}

async fn the_first_coordinator(class: &Class, notes: &mut Notes) -> Result<Leadership> {
    notes.begin(Step {
        title: "Who leads, and why",
        done: "The nodes have just started, and elected a coordinator. First they compared how busy they are. The least busy one stands \
               for election (in plain Raft, chance decides who does); of equals, the one with the lowest number. It leads once a majority has voted for it. With each election a \
               new term begins, and the terms are numbered."
            .to_owned(),
        watch_for: "all nodes name the same coordinator and the same term",
        by_hand: vec!["client status".to_owned(), "client explain-election".to_owned()],
        ..Step::default()
    })
    .await;
    let first = class.agreed(&all(), None).await?;
    explain(class, notes, first).await?;
    notes.kept(format!("Nodes {} name node {} in term {}.", listed(all()), first.node, first.term));
    Ok(first)
}

/// Adds the `client explain-election` output for `leadership` to the notes.
async fn explain(class: &Class, notes: &mut Notes, leadership: Leadership) -> Result<()> {
    for _ in 0..ATTEMPTS {
        let elections = class.cluster.elections().await?;
        if let Some(found) = elections.into_iter().find(|result| result.coordinator == leadership) {
            found.to_string().lines().for_each(|line| notes.saw(line));
            return Ok(());
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    bail!("no node remembers the election of term {}", leadership.term)
}

async fn the_coordinator_fails(class: &Class, notes: &mut Notes, first: Leadership) -> Result<Leadership> {
    notes.begin(Step {
        title: "The coordinator fails",
        done: format!(
            "Node {} is told to ignore everybody, as if it hung. The others no longer get its heartbeats, short messages that only say that \
             it is there, and hold an election without it. Nobody stands against a healthy coordinator by mistake: a majority must agree \
             first that it is gone (\"agreed death\"), or that it would vote for another one (\"pre-vote\").",
            first.node
        ),
        watch_for: "the others name another coordinator, in a later term",
        by_hand: vec!["client fail coordinator --for 5s".to_owned(), "sleep 1; client explain-election".to_owned()],
        ..Step::default()
    })
    .await;
    let failed_at = unix_millis();
    class.cluster.fail(FailTarget::Node(first.node), FAILURE).await?;
    let others_left = others(&[first.node]);
    let second = class.agreed(&others_left, Some(first)).await?;
    explain(class, notes, second).await?;
    // Use the winner's own event timestamp, since an external observer sees the election later.
    let events = class.events().await;
    let won = events.iter().find(|event| matches!(&event.what, EventKind::Elected(won) if won.coordinator == second));
    if let Some(won) = won {
        notes.saw(format!("elected {} ms after node {} failed", won.at_unix_ms.saturating_sub(failed_at), first.node));
    }
    notes.kept(format!(
        "Node {} led in term {}. Now nodes {} name node {} in term {}.",
        first.node,
        first.term,
        listed(&others_left),
        second.node,
        second.term
    ));
    Ok(second)
}

async fn the_failed_node_comes_back(
    class: &Class,
    notes: &mut Notes,
    failed: NodeId,
    second: Leadership,
) -> Result<()> {
    notes.begin(Step {
        title: "The failed node comes back",
        done: format!(
            "Node {failed} listens again. It last knew itself as the coordinator, but the others are in a later term by now, and the later term \
             counts. So it follows, and gets what it has missed."
        ),
        watch_for: "it names the same coordinator as the others",
        by_hand: vec!["client status".to_owned()],
        ..Step::default()
    })
    .await;
    class.own.inputs().end_failure(failed)?;
    let leads = class.agreed(&all(), None).await?;
    ensure!(leads >= second, "node {} leads in term {}, which is over", leads.node, leads.term);
    notes.kept(format!("Node {failed}, too, names node {} in term {}.", leads.node, leads.term));
    Ok(())
}

async fn one_in_each_term(class: &Class, notes: &mut Notes) -> Result<()> {
    notes.begin(Step {
        title: "Never two in one term",
        done: "Each node has one vote in a term. Two majorities of the same five nodes always have a node in common, and that one cannot have \
               voted for both. So a term has one coordinator or none. All nodes are asked whom they have known since they started."
            .to_owned(),
        watch_for: "no term has two coordinators",
        by_hand: vec!["client events".to_owned()],
        ..Step::default()
    })
    .await;
    let mut terms: BTreeMap<Term, BTreeSet<NodeId>> = BTreeMap::new();
    for event in class.events().await {
        if let EventKind::Elected(ElectionResult { coordinator, .. }) | EventKind::CoordinatorKnown { coordinator } =
            event.what
        {
            terms.entry(coordinator.term).or_default().insert(coordinator.node);
        }
    }
    for (term, nodes) in &terms {
        notes.saw(format!("term {term}: node {}", listed(nodes)));
    }
    ensure!(terms.values().all(|nodes| nodes.len() == 1), "two nodes led in one term");
    notes.kept(format!("{} terms, and one coordinator in each.", terms.len()));
    Ok(())
}
