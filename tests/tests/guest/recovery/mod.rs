//! PostgreSQL as a service under systemd, with a backup plan and a mirror: a table is dropped, and then the cluster is
//! lost. The steps are those of docs/how-to/backup.md.

#[test]
fn postgresql_is_back_after_a_dropped_table_and_after_the_loss_of_the_cluster() {
    crate::first_day::on_new_machine("vm_recovery", include_str!("disasters.sh"));
}
