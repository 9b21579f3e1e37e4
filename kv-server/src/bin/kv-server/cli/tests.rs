//! Tests of settings parsing, and the fuzz target for configuration files.

use clap::CommandFactory;
use kv_core::types::NodeId;

use super::{file::parse as parse_file, *};

fn serve(arguments: &[&str]) -> Serve {
    let all = ["kv-server", "serve"].iter().chain(arguments);
    match Cli::try_parse_from(all).unwrap().command {
        Some(Command::Serve(serve)) => *serve,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_command_line_definition_is_valid() {
    Cli::command().debug_assert();
}

#[test]
fn flags_override_the_file_and_the_file_overrides_defaults() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("kv.toml");
    let text = "node = 2\ncluster = \"1=a:1,2=b:2\"\nshards = 6\ninsecure = true\ntick_ms = \"20ms\"\ndata = '/kv'";
    std::fs::write(&file, text).unwrap();
    let serve = serve(&["--config", file.to_str().unwrap(), "--shards", "24"]);
    let config = serve.keys().unwrap().config().unwrap();
    assert_eq!((config.node, config.shards, config.replication), (NodeId(2), 24, 3));
    assert_eq!(config.members[&NodeId(1)], "a:1");
    assert!(config.insecure);
    assert_eq!(config.settings.tick_micros, 20_000);
    assert_eq!(config.data, PathBuf::from("/kv"));
}

#[test]
fn read_leases_are_off_unless_a_flag_or_a_key_asks_for_them() {
    let leases = |flags: &str| {
        let flags = format!("--node 1 --cluster 1=a:1 --data d {flags}");
        serve(&flags.split_whitespace().collect::<Vec<_>>()).keys().unwrap().config().unwrap().settings.read_lease
    };
    assert_eq!(["", "--read-lease", "--read-lease false"].map(leases), [false, true, false]);
    assert!(
        parse_file("node = 1\ncluster = '1=a:1'\ndata = 'd'\nread_lease = true")
            .unwrap()
            .config()
            .unwrap()
            .settings
            .read_lease
    );
}

#[test]
fn http_data_and_watch_history_are_set_by_flags_or_keys() {
    let one = "--node 1 --cluster 1=a:1 --data d --http a:2";
    let config = |flags: String| serve(&flags.split(' ').collect::<Vec<_>>()).keys().unwrap().config().unwrap();
    assert!(!config(one.to_owned()).http_data);
    let flags = format!("{one} --http-data --http-hosts b,c --http-origins http://d:1 --watch-history-bytes 7");
    let file = "node = 1\ncluster = '1=a:1'\ndata = 'd'\nhttp = 'a:2'\nhttp_data = true\nhttp_hosts = ['b', 'c']\n\
                http_origins = 'http://d:1, '\nwatch_history_bytes = 7";
    for config in [config(flags), parse_file(file).unwrap().config().unwrap()] {
        assert_eq!((config.check(), config.http_data, config.settings.watch_history_bytes), (Ok(()), true, 7));
        assert_eq!([config.http_hosts.join(" "), config.http_origins.join(" ")], ["b c", "http://d:1"]);
    }
    assert!(parse_file("http_hosts = ['a', 7]").unwrap_err().contains("a list of strings"));
}

#[test]
fn the_limit_of_http_connections_is_set_by_a_flag_or_a_key() {
    let flags = serve(&["--node", "1", "--cluster", "1=a:1", "--data", "d", "--http-connections-max", "7"]).keys();
    let file = parse_file("node = 1\ncluster = '1=a:1'\ndata = 'd'\nhttp_connections_max = 7");
    for keys in [flags.unwrap(), file.unwrap()] {
        let config = keys.config().unwrap();
        assert_eq!(config.http_connections_max, Some(7));
        assert!(config.check().unwrap_err().message.contains("8 or more"));
    }
}

#[test]
fn every_size_takes_a_unit_as_a_flag_and_as_a_key() {
    let command = Cli::command();
    let flags = command.find_subcommand("serve").unwrap().get_arguments().filter_map(clap::Arg::get_long);
    let sizes: Vec<_> = flags.filter(|flag| flag.contains("bytes")).collect();
    assert!(sizes.len() >= 6, "{sizes:?}");

    for flag in sizes {
        let key = flag.replace('-', "_");
        let of_flag = |value| format!("{:?}", serve(&[&format!("--{flag}"), value]).keys().unwrap());
        let of_key = |value| parse_file(&format!("{key} = {value}")).map(|keys| format!("{keys:?}"));
        let plain = of_flag("536870912");
        assert!(plain.contains(&format!("{key}: Some(536870912)")), "{plain}");

        for value in ["512MiB", "'512 mib'\r"] {
            assert_eq!(of_flag(value), plain);
        }
        for value in ["'512MiB'", "536_870_912", "'536870912'", "'0x2000_0000'"] {
            assert_eq!(of_key(value).as_ref(), Ok(&plain), "{value}");
        }
        for (value, advice) in [("'512MB'", "`512MiB`"), ("512MiB", "needs quotes"), ("-1", "whole number")] {
            let error = of_key(value).unwrap_err();
            assert!(error.contains(advice), "{error}");
        }
    }
}

#[test]
fn a_node_that_joins_needs_neither_an_id_nor_a_cluster() {
    let join = ["--join", "a:1, b:2", "--peer", "c:3", "--client", "c:4", "--data", "d"];
    let config = serve(&join).keys().unwrap().config().unwrap();
    assert_eq!(
        (config.node, config.join, config.peer_address),
        (NodeId(0), vec!["a:1".into(), "b:2".into()], Some("c:3".into()))
    );
    let file = parse_file("join = \"a:1\"\npeer = \"c:3\"\ndata = \"d\"\n").unwrap().config().unwrap();
    assert_eq!(file.check(), Ok(()));
}

#[test]
fn an_unknown_key_is_refused_and_a_similar_one_suggested() {
    assert!(parse_file("replicaton = 3").unwrap_err().contains("did you mean `replication`?"));
    assert!(parse_file("zzz = 3").unwrap_err().contains("the keys are node, cluster"));
    assert!(parse_file("config = \"x\"").is_err());
    assert!(parse_file("shards = \"many\"").unwrap_err().contains("line 1"));
    assert!(parse_file("node = ").is_err());
}

#[test]
fn missing_and_invalid_settings_are_reported() {
    let message = |arguments: &[&str]| serve(arguments).keys().unwrap().config().unwrap_err().message;
    assert!(message(&["--cluster", "1=a:1"]).contains("--node"));
    assert!(message(&["--node", "1"]).contains("--cluster"));
    for bad in ["1", "x=a:1", "1=a", "1=:1", "1=a:x", "1=a:0"] {
        assert!(message(&["--node", "1", "--cluster", bad]).contains("ID=HOST:PORT"), "{bad}");
    }
    assert!(message(&["--node", "1", "--cluster", "1=a:1,1=b:1"]).contains("twice"));
    assert!(message(&["--join", "a:1"]).contains("--data"));
    assert!(message(&["--node", "1", "--cluster", "1=a:1"]).contains("--data"));
    for bad in ["a", "1=a:1", ":1", "a:0", "a:x", "a:1,b"] {
        assert!(message(&["--data", "d", "--join", bad]).contains("HOST:PORT"), "{bad}");
    }
    assert!(message(&["--data", "d", "--join", " , "]).contains("is empty; pass --"));
    let one = ["--node", "1", "--cluster", "1=a:1", "--data", "d", "--durability", "maybe"];
    assert!(message(&one).contains("sync or async"));
}

#[test]
fn compression_is_on_unless_it_is_turned_off() {
    let config =
        |text: &str| parse_file(&format!("node = 1\ncluster = '1=a:1'\ndata = 'd'\n{text}")).unwrap().config().unwrap();
    assert!(config("").compression);
    assert!(config("no_compression = false").compression);
    assert!(!config("no_compression = true").compression);
}

#[test]
fn an_explicit_value_that_equals_the_default_is_honored() {
    let config =
        |text: &str| parse_file(&format!("node = 1\ncluster = '1=a:1'\ndata = 'd'\n{text}")).unwrap().config().unwrap();
    assert_eq!(config("disk_reserve_bytes = '256MiB'").merge_room, None);
    assert_eq!(config("merge_room = false").merge_room, Some(false));
    assert!(config("watch_history_bytes = '64MiB'").sets_watch_history);
}

/// Fuzzes the configuration file parser, and checks that its memory use is bounded by a multiple of the input size. The
/// multiple has to be large, because even a one-byte key becomes a map entry, and an error message copies the offending
/// line.
#[test]
fn a_configuration_file() {
    let full = "join = \"f:1,g:2\"\npeer = \"h:3\"\nnode = 2\ncluster = \"1=a:1,2=b:2\"\npeer_listen = 'x:1'\nclient = \"c:1\"\nclient_address = \"d:2\"\n\
                http = \"e:3\"\ndata = \"/data\"\nshards = 6\nreplication = 3\ndurability = \"async\"\nzone = \"z\"\n\
                weight = 2\ninsecure = true\nlog_level = \"info\"\ntick_ms = 20\nheartbeat_ticks = 2\n\
                election_ticks = 10\ncheckpoint_ticks = 1_200\ndisk_reserve_bytes = 0x1000\nunread_bytes_max = 0x1000_0000\nmemory_bytes = 1_000_000_000\n";
    let nested = format!("node = {}", "[".repeat(500));
    // Maximum values, none of which may be multiplied or used as a size without a check.
    let huge = "node = 9223372036854775807\ncluster = '9223372036854775807=a:1'\nshards = 4294967295\nweight = 4294967295\n\
                replication = 4294967295\ntick_ms = 9223372036854775807\nheartbeat_ticks = 9223372036854775807\n\
                election_ticks = 9223372036854775807\ncheckpoint_ticks = 9223372036854775807\ndata = 'd'";
    let seeds = [full, "node = 1\ncluster = '1=a:1'\ndata = 'd'", huge, "[node]\na.b.c = {d = [1, 2]}", &nested];
    let seeds = seeds.map(|seed| seed.as_bytes().to_vec()).to_vec();
    let target = kv_judge::fuzz::Target { name: "configuration", runs: 15_000, bytes_max: 4 * 1024, seeds };

    target.run_on_text(|input| {
        let mut message = String::new();
        let info = allocation_counter::measure(|| {
            message = match file::parse_bytes(input).map(Keys::config) {
                Ok(Ok(config)) => format!("{:?}", config.check().map_err(|mistake| mistake.message)),
                Ok(Err(mistake)) => mistake.message,
                Err(error) => error.lines().last().unwrap_or_default().to_owned(),
            };
        });

        let most = 256 * 1024 + 400 * input.len() as u64;
        assert!(info.bytes_max <= most, "{} bytes were held for {} bytes", info.bytes_max, input.len());
        // Treat errors that differ only in quoted names and values as the same kind.
        message.split(['`', '"']).step_by(2).collect()
    });
}

#[test]
fn incomplete_tls_settings_are_rejected() {
    let tls = |text: &str| parse_file(text).unwrap().tls();
    let files = "tls_cert = 'c'\ntls_key = 'k'\ntls_ca = 'a'\n";
    assert_eq!(tls(files), Ok(Some(kv_server::tls::TlsConfig::new("c", "k", "a"))));
    assert_eq!((tls(""), tls(&format!("{files}tls_mode = 'off'"))), (Ok(None), Ok(None)));
    for part in ["tls_cert = 'c'", "tls_ca = 'a'", "tls_mode = 'require'", "client_certificates = 'required'"] {
        assert!(tls(part).unwrap_err().message.contains("--tls-key"), "{part}");
    }
    for wrong in ["tls_mode = 'on'", "client_certificates = 'yes'"] {
        assert!(tls(&format!("{files}{wrong}")).is_err(), "{wrong}");
    }
}

#[test]
fn values_mean_the_same_however_they_were_typed_or_pasted() {
    let config = |flags: &[[&str; 2]]| format!("{:?}", serve(flags.as_flattened()).keys().unwrap().config().unwrap());
    let values = [
        ("--node", ["1", "1\r", "\"1\""]),
        ("--cluster", ["1=a-1:1,2=b:2", "1 = a-1:1,\u{a0}2=b:2\r", "'1=a-1:1,2=b:2'"]),
        ("--client", ["a:3", "a:3\r", "\u{feff}a:3"]),
        ("--data", ["/no/such dir", "/no/such dir\r", "\"/no/such dir\""]),
        ("--zone", ["eu west-1", "eu\u{a0}west-1\u{a0}", "“eu  west-1”"]),
        ("--durability", ["async", "ASYNC", " Async "]),
        ("--tls-mode", ["off", "OFF", "Off"]),
        ("--insecure", ["true", "TRUE\r", "1"]),
        ("--read-lease", ["false", "No", "off"]),
        ("--split-bytes", ["1000000", "1_000_000", " 1000000\u{a0}"]),
    ];
    let [clean, one, other] = [0, 1, 2].map(|form| config(&values.map(|(flag, forms)| [flag, forms[form]])));
    assert_eq!([&one, &other], [&clean; 2]);

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("kv.toml");
    let text = "node = 1\ncluster = ['1=a-1:1', '2=b:2']\nclient = 'a:3 '\ndata = '/no/such dir'\nzone = 'eu\u{a0}west-1'\n\
                durability = 'ASYNC'\ninsecure = 'yes'\nread_lease = 0\nsplit_bytes = 1_000_000";
    std::fs::write(&file, text).unwrap();
    assert_eq!(config(&[["--config", file.to_str().unwrap()], ["--zone", ""]]), clean);

    for doubtful in ["1,000", "1.000", "1 000", "1k"] {
        assert!(Cli::try_parse_from(["kv-server", "serve", "--shards", doubtful]).is_err(), "{doubtful}");
    }
    let odd = directory.path().join("data ");
    std::fs::create_dir(&odd).unwrap();
    assert_eq!(flag_values::path(odd.clone()), odd, "a node may have its data there");
}

#[test]
fn a_weight_of_one_is_set_only_if_it_is_given() {
    let sets = |text: &str| {
        parse_file(&format!("node = 1\ncluster = '1=a:1'\ndata = 'd'\n{text}")).unwrap().config().unwrap().sets_weight
    };
    assert_eq!(["", "weight = 1"].map(sets), [false, true]);
}
