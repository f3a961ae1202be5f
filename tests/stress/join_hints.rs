//! Each error of `create`, `join`, `client join` and `reset` has a hint that leads to a working cluster.

use std::fs;

use image_cloud_protocol::invitation::CertificateFingerprint;
use image_cloud_protocol::join::{JoinCode, PastedCode};
use testkit::computer::Computer;
use testkit::files::{copy_dir, make_world_readable};
use testkit::namespaces::run_test;
use testkit::program::Program;

const CREATE: &str = "cloud-node create";
const JOIN: &str = "cloud-node join";
const CLIENT_JOIN: &str = "client join";
const RECORD: &str = "data/cluster/joined.toml";

/// A user at a computer, beside a server that runs node 1.
struct Scene {
    server: Computer,
    computer: Computer,
    third: Computer,
    /// What the user types and pastes.
    line: String,
    code: String,
    /// The text after the expected start of the hint.
    hint: String,
}

type Step = fn(&mut Scene);

/// The commands, what makes them fail, the start of the hint, and how the user follows it.
#[rustfmt::skip]
const CASES: &[(&[&str], Step, &str, Step)] = &[
    (&[CREATE, JOIN], |s| s.line += " --address 10.1.1.1", "correct --address, or omit it", Scene::omit_option),
    (&[CREATE, JOIN], |s| s.computer.ip("address flush dev eth0"), "connect it to a network", Scene::connect),
    (&[CREATE, JOIN], |s| s.configure("[http]\ntls = 'never'"), "set `", |s| s.configure(&format!("[http]\n{}", s.quoted()))),
    (&[CREATE, JOIN], |s| s.configure("secrets = 'node-1'"), "run this command in another directory", Scene::leave_directory),
    (&[JOIN], |s| s.run_and_stop(CREATE), "stop its nodes and add ", Scene::add_option),
    (&[CREATE], |s| s.run_and_stop(JOIN), "start it with `", Scene::type_quoted),
    (&[CREATE], |s| s.run_and_stop(JOIN), "for a new cluster, add ", Scene::add_option),
    (&[JOIN, CLIENT_JOIN], |s| s.code.clear(), "copy the entire code", Scene::copy_code),
    (&[JOIN, CLIENT_JOIN], |s| s.code.truncate(60), "copy the entire code again", Scene::copy_code),
    (&[JOIN, CLIENT_JOIN], |s| s.line += &format!(" {}", s.code), "run the command without it", Scene::omit_option),
    (&[JOIN, CLIENT_JOIN], |s| s.line += " missing.txt", "pass a file that contains it, or paste it", Scene::omit_option),
    (&[JOIN, CLIENT_JOIN], Scene::save_code_openly, "run `", Scene::run_in_shell),
    (&[JOIN, CLIENT_JOIN], |s| s.code = s.server.retry("cloud-node code --for 1ms"), "run `", Scene::run_on_server),
    (&[JOIN, CLIENT_JOIN], |s| _ = s.server.retry("cloud-node code --revoke"), "run `", Scene::run_on_server),
    (&[JOIN, CLIENT_JOIN], |s| _ = s.server.retry("cloud-node key new-token"), "run `", Scene::run_on_server),
    (&[JOIN, CLIENT_JOIN], Scene::change_authority, "ask for a new code", Scene::copy_code),
    (&[JOIN, CLIENT_JOIN], |s| s.server.kill(), "check that the cluster is running", Scene::start_server),
    (&[CLIENT_JOIN], |s| s.run_and_stop(JOIN), "start the stopped nodes with `", |s| s.computer.start(&s.quoted().replace('N', "2"), "")),
    (&[CLIENT_JOIN], |s| s.line += " --passphrase", "omit the passphrase", Scene::omit_option),
    (&[JOIN], |s| s.code = s.server.retry("client invite bob"), "run `", Scene::run_on_server),
    (&[JOIN], |s| s.line += " --replace 1", "stop it first, or omit --replace", Scene::omit_option),
    (&["cloud-node join --replace 2"], Scene::remove_and_reset, "omit --replace", Scene::omit_option),
    (&["cloud-node join --replace 3"], |s| s.run_and_stop(JOIN), "omit --replace", Scene::omit_option),
    (&["cloud-node create --port 8001"], |s| { s.run_and_stop(CREATE); s.start_in_background(); }, "stop ", Scene::stop_background),
    (&["cloud-node join --start-over"], Scene::start_in_background, "stop ", Scene::stop_background),
    (&["cloud-node reset all --yes"], Scene::start_in_background, "stop ", |s| { s.stop_background(); s.repeat_then(JOIN); }),
    (&["cloud-node join --start-over"], |s| { s.add_node_2(); s.run_and_stop(JOIN); s.run_and_stop("cloud-node create --start-over"); }, "run `", Scene::type_quoted),
    (&[JOIN], Scene::lose_node_of_three, "run `", Scene::type_quoted),
    (&[JOIN], |s| s.computer.ip("rule add dport 9001 prohibit"), "allow incoming TCP port 9001", |s| s.computer.ip("rule del dport 9001")),
    (&[JOIN], |s| s.server.ip("rule add dport 9001 prohibit"), "allow incoming TCP ports", |s| s.server.ip("rule del dport 9001")),
    (&[JOIN], Scene::use_other_network, "connect this computer to that network", |s| { s.connect(); s.server.ip("address flush to 10.99.0.11"); }),
    (&["cloud-node join --address 127.0.0.1"], |s| s.configure("[http]\ntls = 'always'"), "omit --address", Scene::omit_option),
    (&[JOIN], Scene::damage_record, "restore the file, or move data away and run `", |s| { s.leave_directory(); s.line = s.quoted().replace('N', "3"); }),
    (&[JOIN], Scene::resume_replacing_live_node, "run `", Scene::type_quoted),
    (&[JOIN], Scene::remove, "if it was set up with `cloud-node create` or `join`, run `", Scene::type_quoted),
    (&["cloud-node reset all"], |s| s.run_and_stop(CREATE), "add ", |s| s.reset_then(JOIN)),
    (&["cloud-node reset 2"], Scene::remove, "add ", |s| s.reset_then(JOIN)),
];

impl Scene {
    fn quoted(&self) -> String {
        self.hint.split('`').next().unwrap().to_owned()
    }

    fn type_quoted(&mut self) {
        self.line = self.quoted();
    }

    fn add_option(&mut self) {
        self.line += &format!(" {}", self.hint.split([' ', ',']).next().unwrap());
    }

    fn omit_option(&mut self) {
        self.line = self.line.split(' ').take(2).collect::<Vec<_>>().join(" ");
    }

    fn run_on_server(&mut self) {
        self.code = self.server.retry(&self.quoted());
    }

    fn run_in_shell(&mut self) {
        Program::at("sh", self.computer.path("")).args(["-c", &self.quoted()]).run().expect_success();
    }

    fn copy_code(&mut self) {
        self.code = self.server.retry("cloud-node code");
    }

    fn connect(&mut self) {
        self.computer.set_address("10.77.0.12");
    }

    fn configure(&self, text: &str) {
        fs::write(self.computer.path("cluster.toml"), text).unwrap();
    }

    fn leave_directory(&mut self) {
        self.computer.kill();
        fs::remove_dir_all(self.computer.path("")).and_then(|()| fs::create_dir(self.computer.path(""))).unwrap();
    }

    fn start_server(&mut self) {
        self.server.start("cloud-node 1", "");
        self.server.retry("client set ready 1");
    }

    fn save_code_openly(&mut self) {
        fs::write(self.computer.path("code.txt"), &self.code).unwrap();
        make_world_readable(&self.computer.path("code.txt"));
        self.line += " code.txt";
    }

    fn change_authority(&mut self) {
        let Ok(PastedCode::Join(code)) = self.code.parse() else { panic!("{}", self.code) };
        self.code = JoinCode { authority: CertificateFingerprint::from_certificate(&[0]), ..code }.to_string();
    }

    fn run_node(&mut self, line: &str) {
        self.computer.start(line, &self.code);
        self.computer.wait_for_log("is a voter");
    }

    fn run_and_stop(&mut self, line: &str) {
        self.run_node(line);
        self.computer.kill();
    }

    fn remove(&mut self) {
        self.run_node(JOIN);
        self.server.retry("client members remove 2 --force");
        self.computer.kill();
    }

    fn remove_and_reset(&mut self) {
        self.remove();
        self.computer.retry("cloud-node reset 2 --yes");
    }

    fn start_in_background(&mut self) {
        self.computer.retry("cloud-node up -n 1 --detach");
    }

    fn stop_background(&mut self) {
        self.computer.retry("cloud-node down");
    }

    fn add_node_2(&mut self) {
        self.third.start("cloud-node join --start-over", &self.code);
        self.third.wait_for_log("is a voter");
    }

    fn use_other_network(&mut self) {
        self.add_node_2();
        self.server.ip("address add 10.99.0.11/24 dev eth0");
        self.computer.set_address("10.99.0.12");
        self.copy_code();
    }

    fn damage_record(&mut self) {
        self.add_node_2();
        self.run_and_stop(JOIN);
        fs::write(self.computer.path(RECORD), "stage = ").unwrap();
    }

    /// Leaves what `join --replace 2` leaves if it is interrupted, and node 2 then returns.
    fn resume_replacing_live_node(&mut self) {
        self.add_node_2();
        copy_dir(&self.third.path("data/cluster"), &self.computer.path("data/cluster"));
        let record = self.computer.path(RECORD);
        fs::write(&record, fs::read_to_string(&record).unwrap().replace("done", "replace")).unwrap();
    }

    fn lose_node_of_three(&mut self) {
        self.add_node_2();
        self.run_and_stop(JOIN);
        self.computer.retry("cloud-node reset 3 --yes");
    }

    fn reset_then(&mut self, line: &str) {
        self.add_option();
        self.repeat_then(line);
    }

    fn repeat_then(&mut self, line: &str) {
        self.computer.run(&self.line, "").expect_success();
        line.clone_into(&mut self.line);
    }
}

#[test]
fn every_hint_leads_to_a_working_cluster() {
    run_test(module_path!(), "every_hint_leads_to_a_working_cluster", async || {
        let [server, computer, third] = Computer::on_lan(["10.77.0.11", "10.77.0.12", "10.77.0.13"]);
        let mut scene =
            Scene { server, computer, third, line: String::new(), code: String::new(), hint: String::new() };
        for (line, (_, provoke, hint, follow)) in
            CASES.iter().flat_map(|case| case.0.iter().map(move |line| (*line, case)))
        {
            println!("{line}: {hint}");
            scene.leave_directory();
            scene.third.kill();
            scene.server.start("cloud-node create --start-over", "");
            (scene.line, scene.code) = (line.to_owned(), scene.server.wait_for_code());
            provoke(&mut scene);
            scene.computer.start(&scene.line, &scene.code);
            assert_ne!(scene.computer.wait_for_exit(), Some(0));
            scene.computer.log().split_once(&format!("hint: {hint}")).unwrap().1.clone_into(&mut scene.hint);
            follow(&mut scene);
            match scene.line.starts_with(CLIENT_JOIN) {
                true => _ = scene.computer.run(&scene.line, &scene.code).expect_success(),
                false => {
                    scene.computer.start(&scene.line, &scene.code);
                    scene.computer.wait_for_log("listening on");
                    scene.computer.retry("cloud-node ready");
                }
            }
            scene.computer.retry("client set color blue");
        }
    });
}
