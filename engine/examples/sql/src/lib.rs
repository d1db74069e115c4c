//! A distributed SQL database that implements GlueSQL's storage traits with Floe's transactions.
//!
//! Tables and indexes may be spread over any shards, and any number of processes may use them concurrently. The
//! example needs no coordination protocol of its own, because every read and write is part of a transaction.
//!
//! The data is laid out as follows:
//!
//! | key | value |
//! |---|---|
//! | `catalog/table/<table>` | the table's schema and creation time |
//! | `catalog/function/<name>` | a user-defined function |
//! | `catalog/unfilled/<table><index>` | the table and index names of an index that is still being backfilled |
//! | `rows/<table><row key>` | the row's key, its values, and the keys of its index entries |
//! | `index/<table><index><value><row key>` | the key under which the row is stored |
//!
//! Outside an explicit transaction, `CREATE INDEX` runs online in three steps. It first adds the index to the
//! schema and marks it as unfilled, so that writers maintain it but queries ignore it. It then backfills the
//! existing rows in many small transactions. Finally it removes the mark.

use floe::{Client, KeyRange, ScanOptions, TransactError};
use gluesql_core::ast::{IndexOperator, OrderByExpr, Statement};
use gluesql_core::chrono::{NaiveDateTime, Utc};
use gluesql_core::data::{CustomFunction as Function, Key, Schema, SchemaIndex, SchemaIndexOrd, Value};
use gluesql_core::error::{Error, Result};
use gluesql_core::executor::{Payload, RowContext, evaluate_stateless, execute};
use gluesql_core::plan::{StatementPlan, plan_scalar_expr};
use gluesql_core::planner;
use gluesql_core::store::{
    AlterTable, CustomFunction, CustomFunctionMut, Index, IndexError, IndexMut, MetaIter, Metadata, Planner,
    RowIter, Store, StoreMut, Transaction,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cell::OnceCell;
use std::time::Duration;

const TABLES: &[u8] = b"catalog/table/";
const FUNCTIONS: &[u8] = b"catalog/function/";
const UNFILLED: &[u8] = b"catalog/unfilled/";
/// The number of rows that each transaction of an index backfill processes.
const FILL_ROWS: usize = 2_000;

/// A table's schema and creation time.
type Table = (Schema, NaiveDateTime);
/// A row's key, its values, and the keys of its index entries.
type StoredRow = (Key, Vec<Value>, Vec<Vec<u8>>);

/// One connection to the database.
pub struct Storage {
    client: Client,
    open: Option<floe::Transaction>,
    /// Whether the open transaction covers a single statement, as opposed to having been started by `BEGIN`.
    is_single: bool,
    /// A per-transaction cache of the user-defined functions. GlueSQL borrows them, so they have to be stored here.
    functions: OnceCell<Vec<Function>>,
    /// A hook that runs after each commit that GlueSQL requests. The tests use it to split shards.
    pub after_commit: Box<dyn Fn(&Self)>,
}

/// Wraps GlueSQL's error, because `transact` needs an error type that implements `From<TransactError>`.
struct Failed(Error);

impl From<TransactError> for Failed {
    fn from(error: TransactError) -> Self {
        Self(failed(error))
    }
}

fn failed(error: impl ToString) -> Error {
    Error::StorageMsg(error.to_string())
}

/// Builds a key with an order-preserving tuple encoding. A zero byte is escaped as `00 FF`, and each part ends with
/// `00 01`. Keys therefore sort by their parts, and no encoded part is a prefix of a different one.
fn key(prefix: &[u8], parts: &[&[u8]]) -> Vec<u8> {
    let mut key = prefix.to_vec();
    for part in parts {
        key.extend(part.iter().flat_map(|byte| [*byte].into_iter().chain((*byte == 0).then_some(0xFF))));
        key.extend([0, 1]);
    }
    key
}

/// Returns the key prefix of a table's rows.
pub fn rows_of(table: &str) -> Vec<u8> {
    key(b"rows/", &[table.as_bytes()])
}

/// Returns the key prefix of an index's entries.
pub fn entries_of(table: &str, index: &str) -> Vec<u8> {
    key(b"index/", &[table.as_bytes(), index.as_bytes()])
}

fn unfilled(table: &str, index: &str) -> Vec<u8> {
    key(UNFILLED, &[table.as_bytes(), index.as_bytes()])
}

fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T> {
    postcard::from_bytes(value).map_err(failed)
}

fn row_key(table: &str, row: &Key) -> Result<Vec<u8>> {
    Ok(key(&rows_of(table), &[&row.to_cmp_be_bytes()?]))
}

impl Storage {
    /// Creates a connection that uses `client`, with exactly-once writes.
    pub fn new(client: &Client) -> Self {
        Self {
            client: client.exactly_once(),
            open: None,
            is_single: false,
            functions: OnceCell::new(),
            after_commit: Box::new(|_| {}),
        }
    }

    /// Runs SQL statements and returns the result of each, or the first error.
    ///
    /// Outside `BEGIN` and `COMMIT`, each statement runs in its own transaction, which is retried after a conflict.
    /// A query that conflicts is retried on a snapshot, so it does not hold back any writers.
    pub fn run(&mut self, sql: &str) -> Result<Vec<Payload>> {
        let parsed = gluesql_core::parse_sql::parse(sql)?;
        parsed.iter().map(|parsed| self.run_one(&gluesql_core::translate::translate(parsed)?)).collect()
    }

    fn run_one(&mut self, statement: &Statement) -> Result<Payload> {
        let run = |storage: &mut Self| execute(storage, &storage.plan(statement.clone().into())?);
        match statement {
            _ if self.open.is_some() => run(self),
            Statement::StartTransaction | Statement::Commit | Statement::Rollback => run(self),
            Statement::Query(_) => self.read(run),
            Statement::CreateIndex { name, table_name, .. } => {
                let created = self.transact(run)?;
                let filled = self.fill_index(table_name, name);
                // If the backfill fails, try to drop the incomplete index.
                filled
                    .inspect_err(|_| drop(self.transact(|storage| storage.drop_index(table_name, name))))
                    .map(|()| created)
            }
            _ => self.transact(run),
        }
    }

    /// Calls `run` with `transaction` as the open transaction of a single statement.
    fn within<T>(&mut self, transaction: floe::Transaction, run: impl FnOnce(&mut Self) -> T) -> T {
        self.open = Some(transaction);
        self.is_single = true;
        self.functions = OnceCell::new();
        let result = run(self);
        self.open = None;
        self.is_single = false;
        result
    }

    /// Calls `run` in a new transaction and commits it, retrying after conflicts.
    fn transact<T>(&mut self, run: impl Fn(&mut Self) -> Result<T>) -> Result<T> {
        let result = self
            .client
            .clone()
            .transact_blocking(|transaction| self.within(transaction, &run).map_err(Failed));
        result.map_err(|Failed(error)| error)
    }

    /// Calls `run` in a read-only transaction.
    fn read<T>(&mut self, run: impl Fn(&mut Self) -> Result<T>) -> Result<T> {
        let result =
            self.client.clone().read_blocking(|transaction| self.within(transaction, &run).map_err(Failed));
        result.map_err(|Failed(error)| error)
    }

    /// Backfills an index by rewriting all rows in batches, and then makes it visible to queries.
    ///
    /// Concurrent writers cannot miss the index. Each of them reads the schema in its transaction, so one that saw
    /// the old schema can no longer commit.
    fn fill_index(&mut self, table: &str, index: &str) -> Result<()> {
        let mut rest = ScanOptions::prefix(rows_of(table)).limit(FILL_ROWS);
        while let Some(last) = self.transact(|storage| storage.rewrite(table, rest.clone()))? {
            // Appending a zero byte gives the first key after the last row.
            rest.start = [row_key(table, &last)?, vec![0]].concat().into();
        }
        self.transact(|storage| storage.delete_all(unfilled(table, index)))
    }

    /// Rewrites the rows in a range together with all their index entries. Returns the last row's key, or `None` if
    /// the range is empty.
    fn rewrite(&self, table: &str, options: ScanOptions) -> Result<Option<Key>> {
        let schema = self.schema(table)?;
        let mut last = None;
        for (row, values, _) in self.scan::<StoredRow>(options)? {
            self.put_row(&schema, last.insert(row), &values, &[])?;
        }
        Ok(last)
    }

    /// Returns the open transaction, or a new one for a single read. The fallback is needed because GlueSQL's own
    /// `Glue` plans a statement before it begins a transaction.
    fn transaction(&self) -> floe::Transaction {
        self.open.clone().unwrap_or_else(|| self.client.begin())
    }

    fn get<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>> {
        let value = self.transaction().get_blocking(key).map_err(failed)?;
        value.map(|value| decode(&value)).transpose()
    }

    fn scan<T: DeserializeOwned>(&self, options: ScanOptions) -> Result<Vec<T>> {
        self.stream(options).collect()
    }

    /// Scans lazily, one page at a time, so that a query with a `LIMIT` doesn't read the whole table.
    fn stream<T: DeserializeOwned>(&self, options: ScanOptions) -> impl Iterator<Item = Result<T>> + use<T> {
        let ScanOptions { start, end, limit, reverse } = options;
        let scan =
            self.transaction().scan_range(start..end).limit(if limit == 0 { usize::MAX } else { limit });
        let scan = if reverse { scan.reverse() } else { scan };
        scan.into_iter().map(|row| decode(&row.map_err(failed)?.value.value))
    }

    fn writer(&self) -> Result<&floe::Transaction> {
        self.open.as_ref().ok_or_else(|| failed("no transaction is open"))
    }

    fn put(&self, key: Vec<u8>, value: &impl Serialize) -> Result<()> {
        self.writer()?.put(key, postcard::to_vec(value).map_err(failed)?);
        Ok(())
    }

    fn delete_all(&self, prefix: Vec<u8>) -> Result<()> {
        self.writer().map(|transaction| transaction.delete_prefix(prefix))
    }

    fn schema(&self, table: &str) -> Result<Schema> {
        Ok(self.fetch_schema(table)?.ok_or_else(|| IndexError::TableNotFound(table.into()))?)
    }

    /// Returns the keys of the index entries that each of these rows currently has.
    fn entries<'a>(&self, schema: &Schema, rows: impl Iterator<Item = &'a Key>) -> Result<Vec<Vec<Vec<u8>>>> {
        if schema.indexes.is_empty() {
            return Ok(vec![Vec::new(); rows.count()]);
        }
        let keys = rows.map(|row| row_key(&schema.table_name, row)).collect::<Result<Vec<_>>>()?;
        let stored = self.writer()?.get_many_blocking(keys).map_err(failed)?;
        stored
            .into_iter()
            .map(|row| row.map_or(Ok(Vec::new()), |bytes| Ok(decode::<StoredRow>(&bytes)?.2)))
            .collect()
    }

    /// Writes a row and updates its index entries. `former` lists the entries that the row had before, so only the
    /// differences are written.
    fn put_row(&self, schema: &Schema, row: &Key, values: &[Value], former: &[Vec<u8>]) -> Result<()> {
        let table = &schema.table_name;
        let transaction = self.writer()?;
        let columns = Vec::from_iter(schema.column_defs.iter().flatten().map(|column| column.name.clone()));
        let at = row_key(table, row)?;
        let mut entries = Vec::new();
        for SchemaIndex { name, expr, .. } in &schema.indexes {
            let context = RowContext::RefVecData { columns: &columns, values };
            let value = Value::try_from(evaluate_stateless(Some(context), &plan_scalar_expr(expr.clone()))?)?;
            entries
                .push(key(&entries_of(table, name), &[&value.to_cmp_be_bytes()?, &row.to_cmp_be_bytes()?]));
        }

        for entry in former.iter().filter(|entry| !entries.contains(entry)) {
            transaction.delete(entry);
        }
        for entry in entries.iter().filter(|entry| !former.contains(entry)) {
            self.put(entry.clone(), &at)?;
        }
        self.put(at, &(row, values, entries))
    }
}

impl Store for Storage {
    fn fetch_schema(&self, table: &str) -> Result<Option<Schema>> {
        Ok(self.get::<Table>(&key(TABLES, &[table.as_bytes()]))?.map(|(schema, _)| schema))
    }

    fn fetch_all_schemas(&self) -> Result<Vec<Schema>> {
        Ok(self.scan::<Table>(ScanOptions::prefix(TABLES))?.into_iter().map(|(schema, _)| schema).collect())
    }

    fn fetch_data(&self, table: &str, row: &Key) -> Result<Option<Vec<Value>>> {
        Ok(self.get::<StoredRow>(&row_key(table, row)?)?.map(|(_, values, _)| values))
    }

    fn scan_data<'a>(&'a self, table: &str) -> Result<RowIter<'a>> {
        let rows = self.stream::<StoredRow>(ScanOptions::prefix(rows_of(table)));
        Ok(Box::new(rows.map(|stored| stored.map(|(row, values, _)| (row, values)))))
    }
}

impl StoreMut for Storage {
    fn insert_schema(&mut self, schema: &Schema) -> Result<()> {
        let at = key(TABLES, &[schema.table_name.as_bytes()]);
        let created = self.get::<Table>(&at)?.map_or_else(|| Utc::now().naive_utc(), |(_, created)| created);
        self.put(at, &(schema, created))
    }

    fn delete_schema(&mut self, table: &str) -> Result<()> {
        [TABLES, UNFILLED, b"rows/", b"index/"]
            .iter()
            .try_for_each(|prefix| self.delete_all(key(prefix, &[table.as_bytes()])))
    }

    fn append_data(&mut self, table: &str, rows: Vec<Vec<Value>>) -> Result<()> {
        // Rows without a primary key are numbered consecutively, continuing from the table's last row.
        let next = match self.scan::<StoredRow>(ScanOptions::prefix(rows_of(table)).reverse().limit(1))?.pop()
        {
            Some((Key::U64(last), ..)) => last + 1,
            _ => 0,
        };
        self.insert_data(table, (next..).map(Key::U64).zip(rows).collect())
    }

    fn insert_data(&mut self, table: &str, rows: Vec<(Key, Vec<Value>)>) -> Result<()> {
        let schema = self.schema(table)?;
        let former = self.entries(&schema, rows.iter().map(|(row, _)| row))?;
        rows.iter()
            .zip(former)
            .try_for_each(|((row, values), former)| self.put_row(&schema, row, values, &former))
    }

    fn delete_data(&mut self, table: &str, rows: Vec<Key>) -> Result<()> {
        let schema = self.schema(table)?;
        let entries = self.entries(&schema, rows.iter())?;
        let transaction = self.writer()?;
        for entry in entries.into_iter().flatten() {
            transaction.delete(entry);
        }
        rows.iter().try_for_each(|row| row_key(table, row).map(|at| transaction.delete(at)))
    }
}

impl Index for Storage {
    fn scan_indexed_data<'a>(
        &'a self,
        table: &str,
        index: &str,
        is_ascending: Option<bool>,
        comparison: Option<(&IndexOperator, Value)>,
    ) -> Result<RowIter<'a>> {
        let mut options = ScanOptions {
            reverse: is_ascending == Some(false),
            ..ScanOptions::prefix(entries_of(table, index))
        };
        if let Some((operator, value)) = comparison {
            let equal = KeyRange::prefix(key(&options.start, &[&value.to_cmp_be_bytes()?]).into());
            match operator {
                IndexOperator::Eq => (options.start, options.end) = (equal.start, equal.end),
                IndexOperator::Gt => options.start = equal.end,
                IndexOperator::GtEq => options.start = equal.start,
                IndexOperator::Lt => options.end = equal.start,
                IndexOperator::LtEq => options.end = equal.end,
            }
        }
        Ok(Box::new(self.stream::<Vec<u8>>(options).map(|at| {
            let (row, values, _) =
                self.get::<StoredRow>(&at?)?.ok_or(IndexError::ConflictOnEmptyIndexValueScan)?;
            Ok((row, values))
        })))
    }
}

impl IndexMut for Storage {
    fn create_index(&mut self, table: &str, index: &str, column: &OrderByExpr) -> Result<()> {
        let mut schema = self.schema(table)?;
        if schema.indexes.iter().any(|other| other.name == index) {
            return Err(IndexError::IndexNameAlreadyExists(index.into()).into());
        }
        let expr = column.expr.clone();
        let created = Utc::now().naive_utc();
        schema.indexes.push(SchemaIndex { name: index.into(), expr, order: SchemaIndexOrd::Both, created });
        self.insert_schema(&schema)?;
        // A single statement backfills afterwards, in `fill_index`. An explicit transaction has to do it all now.
        if self.is_single {
            self.put(unfilled(table, index), &(table, index))
        } else {
            self.rewrite(table, ScanOptions::prefix(rows_of(table))).map(drop)
        }
    }

    fn drop_index(&mut self, table: &str, index: &str) -> Result<()> {
        let mut schema = self.schema(table)?;
        let at = schema.indexes.iter().position(|other| other.name == index);
        schema.indexes.remove(at.ok_or_else(|| IndexError::IndexNameDoesNotExist(index.into()))?);
        self.insert_schema(&schema)?;
        self.delete_all(unfilled(table, index))?;
        self.delete_all(entries_of(table, index))
    }
}

impl Transaction for Storage {
    fn begin(&mut self, is_autocommit: bool) -> Result<bool> {
        match self.open {
            Some(_) if is_autocommit => Ok(false),
            Some(_) => Err(failed("a transaction is open already")),
            None => {
                // The statements after `BEGIN` cannot be retried, because the user has seen their results. They read
                // from a snapshot, so that only `COMMIT` can conflict.
                self.open = Some(if is_autocommit {
                    self.client.begin()
                } else {
                    self.client.snapshot_all_blocking(Duration::ZERO).map_err(failed)?.begin_read_write()
                });
                self.functions = OnceCell::new();
                Ok(is_autocommit)
            }
        }
    }

    fn rollback(&mut self) -> Result<()> {
        self.open = None;
        Ok(())
    }

    fn commit(&mut self) -> Result<()> {
        self.open.take().map_or(Ok(()), floe::Transaction::commit_blocking).map_err(failed)?;
        (self.after_commit)(self);
        Ok(())
    }
}

impl Metadata for Storage {
    fn scan_table_meta(&self) -> Result<MetaIter> {
        let tables = self.scan::<Table>(ScanOptions::prefix(TABLES))?.into_iter();
        Ok(Box::new(tables.map(|(schema, created)| {
            Ok((schema.table_name, [("CREATED".into(), Value::Timestamp(created))].into()))
        })))
    }
}

impl CustomFunction for Storage {
    fn fetch_function<'a>(&'a self, name: &str) -> Result<Option<&'a Function>> {
        Ok(self
            .fetch_all_functions()?
            .into_iter()
            .find(|function| function.func_name.to_uppercase() == name.to_uppercase()))
    }

    fn fetch_all_functions(&self) -> Result<Vec<&Function>> {
        let read = if self.functions.get().is_some() {
            Vec::new()
        } else {
            self.scan(ScanOptions::prefix(FUNCTIONS))?
        };
        Ok(self.functions.get_or_init(|| read).iter().collect())
    }
}

impl CustomFunctionMut for Storage {
    fn insert_function(&mut self, function: Function) -> Result<()> {
        self.functions.take();
        self.put(key(FUNCTIONS, &[function.func_name.to_uppercase().as_bytes()]), &function)
    }

    fn delete_function(&mut self, name: &str) -> Result<()> {
        self.functions.take();
        self.delete_all(key(FUNCTIONS, &[name.to_uppercase().as_bytes()]))
    }
}

impl AlterTable for Storage {}

impl Planner for Storage {
    /// Runs GlueSQL's default planning passes, plus the one that selects indexes.
    fn plan(&self, statement: StatementPlan) -> Result<StatementPlan> {
        let schemas = &mut planner::fetch_schema_map(self, &statement)?;
        // Hide the indexes that are still being backfilled.
        for (table, index) in self.scan::<(String, String)>(ScanOptions::prefix(UNFILLED))? {
            schemas.entry(table).and_modify(|schema| schema.indexes.retain(|other| other.name != index));
        }

        planner::validate(schemas, &statement)?;
        let by_key = planner::plan_primary_key(schemas, planner::plan_schemaless(schemas, statement)?);
        Ok(planner::plan_aggregate(planner::plan_hash_join(schemas, planner::plan_index(schemas, by_key))))
    }
}
