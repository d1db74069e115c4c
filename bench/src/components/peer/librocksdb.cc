// Usage: librocksdb KEYS CACHE_BYTES SECONDS
//
// Loads rows with 16-byte keys and 128-byte values into ./db, and then reads random keys on one thread. Prints the
// number of gets, their duration and their CPU time.
//
// The rows are loaded in key order, so each get has only one SSTable to search. That is RocksDB's best case.

#include <rocksdb/db.h>
#include <rocksdb/filter_policy.h>
#include <rocksdb/table.h>
#include <rocksdb/version.h>

#include <chrono>
#include <cstdio>
#include <ctime>
#include <random>

static void check(const rocksdb::Status& status) {
    if (!status.ok()) {
        std::fprintf(stderr, "%s\n", status.ToString().c_str());
        std::exit(1);
    }
}

struct Key {
    char bytes[16] = {};

    explicit Key(uint64_t row) {
        for (int at = 0; at < 8; at++) bytes[at] = static_cast<char>(row >> (56 - 8 * at));
    }
    operator rocksdb::Slice() const { return {bytes, sizeof bytes}; }
};

static double now() {
    return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

static double read_for(rocksdb::DB& db, uint64_t keys, double seconds) {
    static std::mt19937_64 random;
    std::string value;
    double gets = 0;
    for (const double end = now() + seconds; now() < end;) {
        for (int get = 0; get < 100; get++, gets++) check(db.Get({}, Key(random() % keys), &value));
    }
    return gets;
}

int main(int count, char** arguments) {
    if (count != 4) {
        std::puts(rocksdb::GetRocksVersionAsString().c_str());
        return 0;
    }
    const uint64_t keys = std::stoull(arguments[1]);
    const double seconds = std::stod(arguments[3]);

    rocksdb::BlockBasedTableOptions table;
    table.block_cache = rocksdb::NewLRUCache(std::stoull(arguments[2]));
    table.filter_policy.reset(rocksdb::NewBloomFilterPolicy(10));
    rocksdb::Options options;
    options.create_if_missing = true;
    options.compression = rocksdb::kNoCompression;
    options.table_factory.reset(rocksdb::NewBlockBasedTableFactory(table));
    std::unique_ptr<rocksdb::DB> db;
    check(rocksdb::DB::Open(options, "db", &db));

    rocksdb::WriteOptions unlogged;
    unlogged.disableWAL = true;
    const std::string value(128, 'v');
    for (uint64_t row = 0; row < keys; row++) check(db->Put(unlogged, Key(row), value));
    rocksdb::WaitForCompactOptions settle;
    settle.flush = true;
    check(db->WaitForCompact(settle));

    // Warm up the block cache.
    read_for(*db, keys, seconds / 3);

    const double start = now();
    const std::clock_t cpu_start = std::clock();
    const double gets = read_for(*db, keys, seconds);
    std::printf("%f %f %f\n", gets, now() - start, static_cast<double>(std::clock() - cpu_start) / CLOCKS_PER_SEC);
}
