"""Connects other frameworks to Kvorum or etcd. Only the module for a framework imports it."""
