//! TPC-C's five transactions. They batch their reads where possible, and write their most contended key first.

use super::schema::*;
use crate::harness::records::{Columns, Table, columns, record};
use crate::load::workload::Random;
use floe::{ScanOptions, TransactError, Transaction};
use serde::Serialize;
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum TransactionKind {
    NewOrder,
    Payment,
    OrderStatus,
    Delivery,
    StockLevel,
}

impl TransactionKind {
    pub fn is_read_only(self) -> bool {
        matches!(self, Self::OrderStatus | Self::StockLevel)
    }
}

/// The reason why an attempt ended early.
#[derive(Debug, thiserror::Error)]
pub enum Abort {
    /// One percent of the new orders contain an unknown item, and are rolled back.
    #[error("no such item")]
    NoSuchItem,
    #[error("WRONG: a row is missing")]
    Missing,
    #[error(transparent)]
    Floe(#[from] TransactError),
}

/// The input of one transaction. Retries use the same input.
pub struct Input {
    pub kind: TransactionKind,
    w: i64,
    d: i64,
    c: i64,
    /// The customer's last name, if the customer is selected by name.
    name: Option<i64>,
    /// The warehouse and district of the paying customer.
    payer: [i64; 2],
    amount: i64,
    /// The order lines, each with an item, a supplying warehouse and a quantity.
    lines: Vec<[i64; 3]>,
    serial: i64,
}

/// Wraps one attempt's transaction with helpers that access tables.
struct Tables(Transaction);

impl Tables {
    async fn get_all(&self, keys: impl IntoIterator<Item = Vec<u8>>) -> Result<Option<Vec<Columns>>, Abort> {
        Ok(self.0.get_many(keys).await?.into_iter().map(|value| Some(columns(&value?))).collect())
    }

    async fn get(&self, table: Table, id: &[i64]) -> Result<Columns, Abort> {
        Ok(columns(&self.0.get(table.key(id)).await?.ok_or(Abort::Missing)?))
    }

    async fn scan(&self, options: ScanOptions) -> Result<Vec<(Vec<i64>, Columns)>, Abort> {
        Ok(self.0.scan(options).await?.iter().map(record).collect())
    }

    fn put(&self, table: Table, id: &[i64], columns: Columns) {
        self.0.put(table.key(id), table.value(id, columns));
    }

    /// Adds `by` to a row's columns, and returns their previous values.
    async fn add_to_columns(&self, table: Table, id: &[i64], by: Columns) -> Result<Columns, Abort> {
        let row = self.get(table, id).await?;
        self.put(table, id, std::array::from_fn(|at| row[at] + by[at]));
        Ok(row)
    }
}

impl Input {
    /// Generates a random input for a terminal at warehouse `w`. `serial` must be unique.
    pub fn draw(size: Size, w: i64, serial: i64, random: &mut Random) -> Self {
        let kind = match random.below(100) {
            0..45 => TransactionKind::NewOrder,
            45..88 => TransactionKind::Payment,
            88..92 => TransactionKind::OrderStatus,
            92..96 => TransactionKind::Delivery,
            _ => TransactionKind::StockLevel,
        };
        let d = random.between(1, DISTRICTS);
        let other = (w + random.between(0, 0.max(size.warehouses - 2))) % size.warehouses + 1;
        let mut items =
            BTreeSet::from_iter((0..random.between(5, 15)).map(|_| skewed(random, 8191, size.items)));
        // One percent of the new orders name an item that does not exist.
        if random.below(100) == 0 {
            items.insert(size.items + 1);
        }
        let line = |item| [item, if random.below(100) == 0 { other } else { w }, random.between(1, 10)];
        Self {
            kind,
            w,
            d,
            lines: items.into_iter().map(line).collect(),
            c: skewed(random, 1023, size.customers),
            name: (random.below(100) < 60).then(|| skewed(random, 255, size.names())),
            payer: if random.below(100) < 15 { [other, random.between(1, DISTRICTS)] } else { [w, d] },
            amount: random.between(100, 500_000),
            serial: size.customers + serial,
        }
    }

    /// Runs one attempt. Returns the number of orders, payments or deliveries that it made, or for a read-only
    /// transaction the number of rows that it reports.
    pub async fn attempt(&self, transaction: Transaction) -> Result<i64, Abort> {
        let tx = &Tables(transaction);
        match self.kind {
            TransactionKind::NewOrder => self.new_order(tx).await,
            TransactionKind::Payment => self.payment(tx).await,
            TransactionKind::OrderStatus => self.order_status(tx).await,
            TransactionKind::Delivery => self.delivery(tx).await,
            TransactionKind::StockLevel => self.stock_level(tx).await,
        }
    }

    async fn new_order(&self, tx: &Tables) -> Result<i64, Abort> {
        let &Self { w, d, c, ref lines, .. } = self;
        let items =
            tx.get_all(lines.iter().map(|[item, ..]| ITEM.key(&[*item]))).await?.ok_or(Abort::NoSuchItem)?;
        let stocks = lines.iter().map(|[item, from, _]| STOCK.key(&[*from, *item]));
        let stocks = tx
            .get_all(stocks.chain([CUSTOMER.key(&[w, d, c]), WAREHOUSE.key(&[w])]))
            .await?
            .ok_or(Abort::Missing)?;
        let o = tx.add_to_columns(DISTRICT, &[w, d], [0, 1, 0, 0]).await?[1];
        tx.put(ORDER, &[w, d, o], [c, 0, lines.len() as i64, 0]);
        tx.put(BY_CUSTOMER, &[w, d, c, o], [0; 4]);
        tx.put(NEW_ORDER, &[w, d, o], [0; 4]);
        for (at, &[item, from, quantity]) in lines.iter().enumerate() {
            let [had, sold, orders, remote] = stocks[at];
            let left = had - quantity + if had - quantity < 10 { 91 } else { 0 };
            tx.put(STOCK, &[from, item], [left, sold + quantity, orders + 1, remote + i64::from(from != w)]);
            tx.put(LINE, &[w, d, o, at as i64], [item, quantity * items[at][0], 0, quantity]);
        }
        Ok(1)
    }

    async fn payment(&self, tx: &Tables) -> Result<i64, Abort> {
        let &Self { w, d, payer, amount, serial, .. } = self;
        let customer = self.customer(tx, payer).await?;
        let [balance, paid, payments, deliveries] = tx.get(CUSTOMER, &customer).await?;
        let rows = tx.get_all([WAREHOUSE.key(&[w]), DISTRICT.key(&[w, d])]).await?.ok_or(Abort::Missing)?;
        tx.put(WAREHOUSE, &[w], [rows[0][0] + amount, 0, 0, 0]);
        tx.put(DISTRICT, &[w, d], [rows[1][0] + amount, rows[1][1], 0, 0]);
        tx.put(CUSTOMER, &customer, [balance - amount, paid + amount, payments + 1, deliveries]);
        tx.put(HISTORY, &[w, d, serial], [amount, customer[0], customer[1], customer[2]]);
        Ok(1)
    }

    async fn order_status(&self, tx: &Tables) -> Result<i64, Abort> {
        let customer = self.customer(tx, [self.w, self.d]).await?;
        tx.get(CUSTOMER, &customer).await?;
        let (last, _) =
            tx.scan(BY_CUSTOMER.under(&customer).reverse().limit(1)).await?.pop().ok_or(Abort::Missing)?;
        let order = [self.w, self.d, last[3]];
        let lines = tx.get(ORDER, &order).await?[2];
        let lines_found = tx.scan(LINE.under(&order)).await?.len() as i64;
        if lines_found == lines { Ok(lines) } else { Err(Abort::Missing) }
    }

    async fn delivery(&self, tx: &Tables) -> Result<i64, Abort> {
        let &Self { w, d: carrier, .. } = self;
        let mut delivered = 0;
        for d in 1..=DISTRICTS {
            let Some((order, _)) = tx.scan(NEW_ORDER.under(&[w, d]).limit(1)).await?.pop() else { continue };
            tx.0.delete(NEW_ORDER.key(&order));
            let c = tx.add_to_columns(ORDER, &order, [0, carrier, 0, 0]).await?[0];
            let mut total = 0;
            for (line, [item, amount, _, quantity]) in tx.scan(LINE.under(&order)).await? {
                tx.put(LINE, &line, [item, amount, 1, quantity]);
                total += amount;
            }
            tx.add_to_columns(CUSTOMER, &[w, d, c], [total, 0, 0, 1]).await?;
            delivered += 1;
        }
        Ok(delivered)
    }

    async fn stock_level(&self, tx: &Tables) -> Result<i64, Abort> {
        let &Self { w, d, .. } = self;
        let threshold = 10 + self.amount % 11;
        let next = tx.get(DISTRICT, &[w, d]).await?[1];
        let lines =
            tx.scan(ScanOptions::range(LINE.key(&[w, d, next - 20]), LINE.key(&[w, d, next]))).await?;
        let has_latest_order = lines.last().is_some_and(|(line, _)| line[2] == next - 1);
        if !has_latest_order {
            return Err(Abort::Missing);
        }
        let keys = BTreeSet::from_iter(lines.iter().map(|(_, [item, ..])| STOCK.key(&[w, *item])));
        Ok(tx.get_all(keys).await?.ok_or(Abort::Missing)?.iter().filter(|stock| stock[0] < threshold).count()
            as i64)
    }

    /// Returns the customer's key. When several customers have the requested last name, it selects the middle one.
    async fn customer(&self, tx: &Tables, [w, d]: [i64; 2]) -> Result<[i64; 3], Abort> {
        let Some(name) = self.name else { return Ok([w, d, self.c]) };
        let namesakes = tx.scan(BY_NAME.under(&[w, d, name])).await?;
        Ok([w, d, namesakes.get(namesakes.len().saturating_sub(1) / 2).ok_or(Abort::Missing)?.0[3]])
    }
}
