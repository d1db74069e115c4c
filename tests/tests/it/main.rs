//! The integration tests, one binary: named scenarios and a budgeted swarm of seeds in the simulator, and
//! what can be counted about the source code.

#![allow(clippy::unwrap_used, reason = "a test that can't go on says where")]

mod answers;
mod check_history;
mod command_line;
mod commands;
mod conditions;
mod counting;
mod deleted_rows;
mod disk_space;
mod documents;
mod elastic;
mod elastic_commands;
mod engine;
mod farewell;
mod file_faults;
mod files;
mod founding;
mod full_disk;
mod fuzz;
mod identity;
mod late_changes;
mod log_space;
mod loop_disk;
mod lost_store;
mod many_clients;
mod many_groups;
mod members;
mod missed_voters;
mod node_process;
mod old_streams;
mod other_store;
mod packages;
mod planned_stops;
mod power_cuts;
mod process_faults;
mod processes;
mod released;
mod remote;
mod scale;
mod scans;
mod scenarios;
mod sessions;
mod sim_command;
mod slow_network;
mod splits;
mod stalled_journal;
mod stalls;
mod swarm;
mod tidy;
mod tls;
mod trials;
mod tuning;
mod upgrade;
mod watching;
