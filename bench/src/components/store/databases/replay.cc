// Usage: replay DB SCRIPT CACHE_BYTES WRITE_BUFFER_BYTES PREFIX_BYTES
//
// Replays a script from `script.rs` on RocksDB, and waits for the compactions that follow. Exits with an error if a
// read returns a wrong result. Without arguments, it prints RocksDB's version.

#include <fcntl.h>
#include <rocksdb/db.h>
#include <rocksdb/filter_policy.h>
#include <rocksdb/slice_transform.h>
#include <rocksdb/table.h>
#include <rocksdb/version.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cstdio>
#include <cstring>

using namespace rocksdb;

static void require(bool condition, const std::string& otherwise) {
    if (!condition) {
        std::fprintf(stderr, "%s\n", otherwise.c_str());
        std::exit(1);
    }
}

static void check(const Status& status) {
    if (!status.ok()) require(false, status.ToString());
}

// The unread part of the script. It is mapped, so that reading it does not count as RocksDB's I/O.
struct Script {
    Slice rest;

    explicit Script(const char* path) {
        const int file = open(path, O_RDONLY);
        const size_t len = lseek(file, 0, SEEK_END);
        void* bytes = mmap(nullptr, len, PROT_READ, MAP_PRIVATE | MAP_POPULATE, file, 0);
        require(bytes != MAP_FAILED, "cannot map the script");
        rest = Slice(static_cast<char*>(bytes), len);
    }
    Slice take(size_t len) {
        const Slice taken(rest.data(), len);
        rest.remove_prefix(len);
        return taken;
    }
    uint32_t number() {
        uint32_t number;
        std::memcpy(&number, take(sizeof number).data(), sizeof number);
        return number;
    }
    Slice string() { return take(number()); }
};

static Options options_for(size_t cache_bytes, size_t write_buffer_bytes, size_t prefix_bytes) {
    BlockBasedTableOptions table;
    table.block_cache = NewLRUCache(cache_bytes);
    table.filter_policy.reset(NewBloomFilterPolicy(10));
    Options options;
    options.create_if_missing = true;
    options.compression = kLZ4Compression;
    options.write_buffer_size = write_buffer_bytes / options.max_write_buffer_number;
    options.table_factory.reset(NewBlockBasedTableFactory(table));
    if (prefix_bytes > 0) options.prefix_extractor.reset(NewFixedPrefixTransform(prefix_bytes));
    return options;
}

int main(int count, char** arguments) {
    if (count != 6) {
        std::puts(GetRocksVersionAsString().c_str());
        return 0;
    }
    std::unique_ptr<DB> db;
    const auto size = [&](int at) { return std::stoull(arguments[at]); };
    check(DB::Open(options_for(size(3), size(4), size(5)), arguments[1], &db));

    WriteOptions synced;
    synced.sync = true;
    ReadOptions within_prefix;
    within_prefix.prefix_same_as_start = true;
    const std::string wrong = "a read returned a wrong result";

    Script script(arguments[2]);
    const Slice values = script.string();
    WriteBatch batch;
    std::string found;
    while (!script.rest.empty()) {
        const char letter = script.take(1)[0];
        const Slice key = script.string();
        const Slice end = script.string();
        const uint32_t offset = script.number();
        const Slice value(values.data() + offset, script.number());
        if (letter == 'p') {
            check(batch.Put(key, value));
        } else if (letter == 'd') {
            check(batch.DeleteRange(key, end));
        } else if (letter == 'c') {
            check(db->Write(synced, &batch));
            batch.Clear();
        } else if (letter == 'g') {
            check(db->Get({}, key, &found));
            require(value == found, wrong);
        } else {
            const std::unique_ptr<Iterator> rows(db->NewIterator(within_prefix));
            const auto has_row = [&] { return rows->Valid() && rows->key().starts_with(key); };
            rows->Seek(key);
            size_t keys = 0;
            for (; letter == 'k' && has_row(); rows->Next()) keys++;
            check(rows->status());
            if (letter == 'k') require(keys == value.size(), wrong);
            if (letter == 's') require(has_row() && rows->value() == value, wrong);
            if (letter == 'a') require(!has_row(), wrong);
        }
    }

    WaitForCompactOptions settle;
    settle.flush = true;
    check(db->WaitForCompact(settle));
}
