//! The plan of a run from several machines, and each machine's share of it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::load::input_images::InputImage;
use crate::load::load_shape::MachineShare;
use crate::load::verification_workers::ResponseVerifyMode;
use crate::run::options::{DemoRunOptions, FailureInjectionMode};
use crate::run::setup::value_name;

/// The only options that a plan can set. None takes a path or an address.
const OPTIONS: [&str; 13] = [
    "machines",
    "clients",
    "requests",
    "duration",
    "rate",
    "op",
    "placement",
    "seed",
    "verify",
    "warm-up",
    "ramp",
    "arrivals",
    "timeout",
];

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Plan {
    pub machines: u32,
    /// The values of [`OPTIONS`], which an assistant validates like its own command line.
    options: BTreeMap<String, String>,
    /// If the lead injects failures, how long they may outlast the load.
    failures: Option<Duration>,
    pub sweep_id: Option<String>,
    /// Whether another run of the sweep follows.
    pub more_runs: bool,
}

impl Plan {
    pub fn new(options: &DemoRunOptions) -> Plan {
        let (arguments, conditions) = (&options.arguments, &options.arguments.conditions);
        let time = |time: Option<Duration>| time.map(|time| format!("{}ms", time.as_millis()));
        let values = [
            conditions.team.machines.map(|machines| machines.to_string()),
            Some(arguments.clients.to_string()),
            conditions.duration.is_none().then(|| arguments.requests.to_string()),
            time(conditions.duration),
            arguments.rate.map(|rate| rate.to_string()),
            Some(value_name(&arguments.op)),
            Some(value_name(&conditions.placement)),
            Some(options.seed.to_string()),
            // By default, an assistant without the cluster key checks what it can.
            (arguments.verify != ResponseVerifyMode::All).then(|| arguments.verify.to_string()),
            time(conditions.shape.warm_up),
            time(conditions.shape.ramp),
            conditions.shape.arrivals.as_ref().map(value_name),
            time(conditions.shape.timeout),
        ];
        let has_failures = options.failures != FailureInjectionMode::None || conditions.down > Some(0);
        Plan {
            machines: conditions.team.machines.unwrap_or(1),
            options: OPTIONS.into_iter().zip(values).filter_map(|(name, value)| Some((name.into(), value?))).collect(),
            failures: has_failures.then(|| conditions.fail_for.unwrap_or_default()),
            sweep_id: conditions.team.sweep_id.clone(),
            more_runs: conditions.team.more_runs,
        }
    }

    pub fn flags(&self) -> Vec<OsString> {
        OPTIONS.iter().filter_map(|name| Some(format!("--{name}={}", self.options.get(*name)?).into())).collect()
    }

    /// Reduces the options of the whole run to the share of the machine at `index`. The lead is at 0.
    pub fn share(&self, mut options: DemoRunOptions, index: u32) -> DemoRunOptions {
        let arguments = &mut options.arguments;
        let share = MachineShare { index, machines: self.machines.max(index + 1), all_clients: arguments.clients };
        (arguments.clients, arguments.rate) = (share.clients(), arguments.rate.map(|rate| rate * share.fraction()));
        if let ResponseVerifyMode::Sample(size) = &mut arguments.verify {
            *size = size.div_ceil(share.machines.into());
        }
        // The page and the thresholds would see only this share.
        (arguments.no_page, arguments.threshold) = (true, Vec::new());
        arguments.conditions.team.share = Some(share);
        arguments.conditions.team.remote_failures = self.failures.map(|time| time.min(Duration::from_secs(600)));
        options
    }
}

/// Returns a checksum that is equal on machines that send the same images.
pub fn images_checksum(images: &[InputImage]) -> String {
    let mut hasher = blake3::Hasher::new();
    for image in images {
        hasher.update(image.name.as_bytes()).update(blake3::hash(&image.bytes).as_bytes());
    }
    hasher.finalize().to_string()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::record::settings::RunConditions;
    use crate::run::options::DemoArguments;

    fn resolve(flags: impl IntoIterator<Item = OsString>) -> DemoRunOptions {
        let line = ["demo", "--attach=h:1"].map(OsString::from).into_iter().chain(flags);
        DemoRunOptions::resolve(DemoArguments::try_parse_from(line).unwrap(), 99).unwrap()
    }

    const LINE: &str = "--machines 3 -c 10 -r 50 -d 90s --op label --placement single --verify 30 --warm-up 1.5s \
                        --ramp 2s --arrivals poisson --timeout 250ms --images photos --out runs/a";

    #[test]
    fn assistant_gets_the_leads_settings_and_its_own_share() {
        let lead = resolve(LINE.split_whitespace().map(OsString::from));
        let plan = Plan::new(&lead);
        let shares = [0, 1, 2].map(|index| plan.share(resolve(plan.flags()), index));
        let sizes = shares.each_ref().map(|share| (share.arguments.clients, share.arguments.rate.unwrap()));
        assert_eq!(sizes, [(4, 20.0), (3, 15.0), (3, 15.0)]);
        let [.., DemoRunOptions { arguments, seed, .. }] = &shares;
        let conditions = |arguments: &DemoArguments| RunConditions::new(&arguments.conditions, &[]);
        assert_eq!(conditions(arguments), conditions(&lead.arguments));
        assert_eq!((*seed, arguments.op, arguments.verify), (99, lead.arguments.op, ResponseVerifyMode::Sample(10)));
        assert_eq!((&arguments.images, &arguments.out), (&None, &None));
    }

    #[test]
    fn plan_cannot_set_other_options() {
        let options = [("out", "/tmp"), ("images", "/home"), ("clients", "1 --out=/tmp")];
        let plan = Plan { options: options.map(|(name, value)| (name.into(), value.into())).into(), ..Plan::default() };
        assert_eq!(plan.flags(), ["--clients=1 --out=/tmp"]);
    }
}
