//! Stands for a database: every step takes a moment, and nothing here keeps two writers apart.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

/// What customers have paid. Clones of the service share it, as they would share a database.
#[derive(Debug, Default)]
pub struct Accounts(Mutex<HashMap<String, Account>>);

#[derive(Clone, Copy, Debug, Default)]
struct Account {
    paid: u64,
    /// The greatest token that has read for an update or written here.
    token: u64,
}

/// The holder has lost its lock, and the next holder has already stored its fencing token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooLate;

impl Accounts {
    /// What a customer has paid.
    pub async fn paid(&self, customer: &str) -> u64 {
        tokio::time::sleep(Duration::from_millis(1)).await;
        self.lock().get(customer).map_or(0, |account| account.paid)
    }

    /// Stores the fencing token and reads what a customer has paid. A former holder can then no
    /// longer change the amount between this read and the caller's write.
    ///
    /// # Errors
    ///
    /// [`TooLate`].
    pub async fn paid_for_update(&self, customer: &str, token: u64) -> Result<u64, TooLate> {
        tokio::time::sleep(Duration::from_millis(1)).await;
        let mut accounts = self.lock();
        let account = accounts.entry(customer.to_owned()).or_default();
        if token < account.token {
            return Err(TooLate);
        }
        account.token = token;
        Ok(account.paid)
    }

    /// Writes what a customer has paid, unless a newer fencing token has been stored.
    ///
    /// # Errors
    ///
    /// [`TooLate`].
    pub async fn set_paid(&self, customer: &str, paid: u64, token: u64) -> Result<(), TooLate> {
        tokio::time::sleep(Duration::from_millis(1)).await;
        let mut accounts = self.lock();
        let account = accounts.entry(customer.to_owned()).or_default();
        if token < account.token {
            return Err(TooLate);
        }
        *account = Account { paid, token };
        Ok(())
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<String, Account>> {
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}
