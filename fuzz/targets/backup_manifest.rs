#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| floe_tests::fuzz::backup_manifest::run(bytes));
