"""The fault table: the availability of Lockkeeper and etcd while a fault continues."""
