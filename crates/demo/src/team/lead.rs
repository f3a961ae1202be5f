//! `--machines`: gathers the assistants, starts the load on all machines together, and merges their records.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use futures::future::join_all;
use image_cloud_base::cli::ShellSyntax;
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::{now, unix_millis};

use super::board::{Board, LIVE_AGE, check_release, tick};
use super::plan::{Plan, images_checksum};
use super::post::{AssistantState, LeadState, MachineId, Role};
use super::{say, transfer, without_hint};
use crate::analyze::run_analysis::report_of;
use crate::console::interrupt::{ShutdownSignal, ShutdownSignalWatcher};
use crate::format::printable;
use crate::load::generator_limits::GeneratorLimitHit;
use crate::merge::combine::MergedRun;
use crate::record::earlier_run::{self, PARTS};
use crate::record::run_directory;
use crate::record::run_record::RunRecord;
use crate::run::nodes_down::NodesDown;
use crate::run::options::DemoArguments;
use crate::run::setup::{PreparedLoadTest, SetupError, prepare_run};
use crate::run::spec::RunSpec;
use crate::run::{FinishedRun, exit_code};

const DEFAULT_WAIT: Duration = Duration::from_secs(120);
/// Gives every assistant several readings of the start time.
const COUNTDOWN: Duration = Duration::from_millis(1500);

/// Leads one run, and returns its exit code.
pub async fn lead(spec: &RunSpec, signals: &ShutdownSignalWatcher) -> Result<u8> {
    let board = match signals.run_until_interrupted(claim_board(spec)).await {
        Ok(board) => board?,
        Err(signal) => return Ok(signal.exit_code()),
    };
    let (id, arguments) = (run_directory::run_id(unix_millis(), std::process::id()), spec.arguments.clone());
    let mut lead =
        Lead { directory: run_directory::create(arguments.out.as_deref(), &id)?, board, assistants: Vec::new() };
    let board = lead.board.clone();
    update(&board, |state| state.parts = lead.directory.join(PARTS).display().to_string());
    let pass_on_interrupt = async {
        let _ = signals.run_until_interrupted(std::future::pending::<()>()).await;
        update(&board, |state| state.is_interrupted = true);
        std::future::pending().await
    };
    let result = tokio::select! {
        biased;
        never = pass_on_interrupt => never,
        result = lead.run(spec, signals) => result,
    };
    board.state.lock().is_transferring = false;
    let code = result.and_then(|run| run.map(|(own, parts)| lead.report(own, parts, &id, &arguments)).transpose());
    let outcome = code.as_ref().map(drop).map_err(|error| format!("{error:#}"));
    update(&board, |state| (state.outcome, state.is_interrupted) = (Some(outcome), signals.received().is_some()));
    // Otherwise, the assistants notice the silence.
    let _ = board.flush().await;
    Ok(code?.or(signals.received().map(ShutdownSignal::exit_code)).unwrap_or(1))
}

/// Posts the plan, unless another run of the team is in progress.
async fn claim_board(spec: &RunSpec) -> Result<Arc<Board>> {
    let board = Board::connect(&spec.resolve()?, spec.arguments.conditions.team.team.as_ref()).await?;
    // The post of a lead that was just killed still looks live.
    let deadline = now() + LIVE_AGE + Duration::from_secs(1);
    while let Some(other) = board.live().into_iter().find(|heard| heard.post.is_lead) {
        if now() > deadline {
            bail!(SetupError::Unavailable(format!(
                "machine {} is already leading a run on this cluster; hint: wait for it, or add the same --team NAME \
                 on each of your machines",
                other.post.name
            )));
        }
        tick().await;
    }
    board.state.lock().role = Role::Lead(LeadState { plan: Plan::new(spec), ..LeadState::default() });
    Ok(board)
}

fn update(board: &Board, change: impl FnOnce(&mut LeadState)) {
    if let Role::Lead(state) = &mut board.state.lock().role {
        change(state);
    }
}

struct Lead {
    board: Arc<Board>,
    directory: PathBuf,
    /// Each assistant's ID and its label, e.g. `2-laptop`.
    assistants: Vec<(MachineId, String)>,
}

impl Lead {
    /// Returns this machine's run and the assistants' records, or `None` after an interrupt before the start.
    async fn run(
        &mut self,
        spec: &RunSpec,
        signals: &ShutdownSignalWatcher,
    ) -> Result<Option<(FinishedRun, Vec<Result<RunRecord>>)>> {
        let Ok(started) = signals.run_until_interrupted(self.start(spec)).await else { return Ok(None) };
        let (mut prepared, down) = started?;
        let own = FinishedRun::record(spec, &mut prepared, signals, down).await?;
        prepared.progress.end();
        self.board.renew_patience();
        say("collecting the records of the other machines");
        // A transfer must not compete with the load of a slower machine.
        while self.assistants.iter().any(|(id, _)| matches!(self.state_of(*id), Ok(AssistantState::Ready { .. }))) {
            tick().await;
        }
        self.board.state.lock().is_transferring = true;
        Ok(Some((own, join_all(self.assistants.iter().map(|(id, label)| self.collect(*id, label))).await)))
    }

    /// Returns at the moment when all machines start.
    async fn start(&mut self, spec: &RunSpec) -> Result<(PreparedLoadTest, NodesDown)> {
        let (plan, team) = (Plan::new(spec), spec.arguments.conditions.team.clone());
        let mut spec = plan.share(spec, 0)?;
        spec.arguments.out = Some(self.directory.join(part_path(&format!("1-{}", self.board.name))));
        say(&format!("this is machine 1 of {}; its share of the load follows", plan.machines));
        let prepared = prepare_run(&spec, spec.resolve()?).await?;
        let team_flag = team.team.map(|team| format!(" --team {team}")).unwrap_or_default();
        let hint = format!("run `demo --attach --assist{team_flag}` on each other machine");
        self.gather(plan.machines as usize, team.wait.unwrap_or(DEFAULT_WAIT), &hint).await?;
        self.wait_until_ready(&images_checksum(&prepared.pictures)).await?;
        earlier_run::remove(&self.directory, 0, Some(&prepared.directory));
        let down = NodesDown::begin(&prepared).await?;
        let start = now() + COUNTDOWN;
        self.board.state.lock().start = Some(start);
        tokio::time::sleep(start.since(now())).await;
        Ok((prepared, down))
    }

    async fn gather(&mut self, machines: usize, wait: Duration, hint: &str) -> Result<()> {
        let (deadline, seconds) = (now() + wait, wait.as_secs_f64());
        let waiting = format!("; waiting up to {seconds} s: {hint}");
        say(&format!("1 of {machines} machines has arrived{waiting}"));
        while self.assistants.len() + 1 < machines {
            let (arrived, posts) = (self.assistants.len() + 1, self.board.live());
            posts.iter().try_for_each(|heard| check_release(&heard.post))?;
            let is_new = |id| self.assistants.iter().all(|(known, _)| *known != id);
            let is_offer = |id| is_new(id) && self.state_of(id).is_ok_and(|state| state == AssistantState::Offered);
            if let Some(post) = posts.into_iter().map(|heard| heard.post).find(|post| is_offer(post.id)) {
                update(&self.board, |state| state.assistants.push(post.id));
                self.assistants.push((post.id, format!("{}-{}", arrived + 1, post.name)));
                let waiting = if arrived + 1 < machines { &waiting } else { "" };
                say(&format!("{} of {machines} machines have arrived, now {}{waiting}", arrived + 1, post.name));
            } else if now() >= deadline {
                bail!(SetupError::Unavailable(format!(
                    "only {arrived} of {machines} machines arrived within {seconds} s; hint: {hint}, or raise --wait"
                )));
            }
            tick().await;
        }
        Ok(())
    }

    async fn wait_until_ready(&self, own_checksum: &str) -> Result<()> {
        let is_ready = |(id, label): &(MachineId, String)| match self.state_of(*id) {
            Ok(AssistantState::Ready { images_checksum }) if images_checksum != own_checksum => {
                Err(SetupError::Usage(format!(
                    "machine {label} has different images; hint: give every machine the same files with --images DIR"
                )))
            }
            Ok(state) => Ok(state != AssistantState::Offered),
            Err(cause) => Err(SetupError::Unavailable(format!("machine {label} cannot join the run: {cause}"))),
        };
        while self.assistants.iter().map(is_ready).collect::<Result<Vec<_>, _>>()?.contains(&false) {
            tick().await;
        }
        Ok(())
    }

    /// Returns the state of a machine that assists this lead, or else what became of it.
    fn state_of(&self, id: MachineId) -> Result<AssistantState> {
        match self.board.find(id).map(|heard| heard.post.role) {
            Some(Role::Assistant { state: AssistantState::Failed(cause), .. }) => Err(anyhow!("{}", printable(&cause))),
            Some(Role::Assistant { lead, state }) if lead == self.board.id => Ok(state),
            _ => Err(anyhow!("it stopped responding")),
        }
    }

    async fn collect(&self, id: MachineId, label: &str) -> Result<RunRecord> {
        if self.state_of(id)? != AssistantState::Finished {
            bail!("it did not finish");
        }
        let directory = self.directory.join(part_path(label));
        let copied = transfer::collect(&self.board, id, &directory).await;
        update(&self.board, |state| _ = state.wanted.remove(&id));
        let path = directory.clone();
        let record = async {
            copied?;
            Ok(spawn_blocking(move || RunRecord::read(&path)).await??)
        }
        .await;
        match &record {
            Ok(_) => update(&self.board, |state| _ = state.collected.insert(id)),
            // Only the original is of use now.
            Err(_) => drop(std::fs::remove_dir_all(&directory)),
        }
        record
    }

    /// Merges the records and publishes the report.
    fn report(
        &self,
        own: FinishedRun,
        parts: Vec<Result<RunRecord>>,
        id: &str,
        arguments: &DemoArguments,
    ) -> Result<u8> {
        let (mut records, mut lost) = (vec![own.record], Vec::new());
        for ((_, label), part) in self.assistants.iter().zip(parts) {
            match part {
                Ok(record) => records.push(record),
                Err(error) => lost.push((label.as_str(), format!("{error:#}"))),
            }
        }
        let paths: Vec<String> = records.iter().map(|record| record.directory.display().to_string()).collect();
        // The report names each machine by its directory.
        records
            .iter_mut()
            .for_each(|record| record.directory = record.directory.file_name().unwrap_or_default().into());
        let mut merged = MergedRun::started_together(&records[0], &records[1..], id);
        let manifest = &mut merged.manifest;
        (manifest.spec, manifest.command) = (records[0].manifest.spec.clone(), records[0].manifest.command.clone());
        manifest.thresholds = arguments.threshold.iter().map(|threshold| threshold.expression.clone()).collect();
        (manifest.run.verify, manifest.run.partial) =
            (arguments.verify.to_string(), manifest.run.partial || !lost.is_empty());
        manifest.run.rate = if lost.is_empty() { arguments.rate } else { manifest.run.rate };
        manifest
            .generator_limits
            .extend(lost.iter().map(|(label, cause)| GeneratorLimitHit::machine_lost(label, &without_hint(cause))));
        let (record, written) = merged.write(&self.directory)?;
        let (report, all_recovered, interrupted_by) = (report_of(&record), own.all_recovered, own.interrupted_by);
        FinishedRun { record, written: own.written.and(written), ..own }.publish(&report, arguments)?;
        if lost.is_empty() {
            // An interrupt after this machine's load may still have stopped a slower one.
            let signal = interrupted_by.or(report.run.partial.then_some(ShutdownSignal::Interrupted));
            return Ok(signal.map_or_else(|| exit_code(arguments, &report, all_recovered), ShutdownSignal::exit_code));
        }
        let causes: Vec<String> =
            lost.iter().map(|(label, cause)| format!("{label} ({})", without_hint(cause))).collect();
        bail!(
            "the report lacks the requests of machine {}; hint: unless its demo was killed, copy its run directory here, \
             and run `demo merge {} DIR`",
            causes.join(" and "),
            Vec::from_iter(paths.iter().map(|path| ShellSyntax::NATIVE.quote(path))).join(" ")
        )
    }
}

fn part_path(label: &str) -> PathBuf {
    Path::new(PARTS).join(label)
}
