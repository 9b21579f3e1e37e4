apiVersion: v2
name: kv
description: A distributed key-value store, sharded and replicated with Raft
version: 0.2.0
