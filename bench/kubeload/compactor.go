package main

import (
	"context"
	"errors"
	"strconv"
	"sync"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
)

const compactKey = "compact_rev_key"

// compactor discards the history before its previous round.
type compactor struct {
	mutex    sync.Mutex
	version  int64 // of compactKey
	revision int64 // of the previous round
}

// reset removes the events and the history of earlier runs, so that runs can share a store.
func (c *compactor) reset(ctx context.Context, client *kubernetes.Client) error {
	response, err := client.Txn(ctx).Then(
		clientv3.OpDelete("/registry/events/", clientv3.WithPrefix()),
		clientv3.OpPut(compactKey, "0"),
	).Commit()
	if err != nil {
		return err
	}
	if _, err := client.Compact(ctx, response.Header.Revision, clientv3.WithCompactPhysical()); err != nil {
		return err
	}
	c.revision, err = c.claimRound(ctx, client)
	return err
}

// claimRound sends the transaction that decides which API server compacts, and returns its revision.
func (c *compactor) claimRound(ctx context.Context, client *kubernetes.Client) (int64, error) {
	for {
		response, err := client.Txn(ctx).
			If(clientv3.Compare(clientv3.Version(compactKey), "=", c.version)).
			Then(clientv3.OpPut(compactKey, strconv.FormatInt(c.revision, 10))).
			Else(clientv3.OpGet(compactKey)).Commit()
		if err != nil {
			return 0, err
		}
		if response.Succeeded {
			c.version++
			return response.Header.Revision, nil
		}
		c.version = response.Responses[0].GetResponseRange().Kvs[0].Version
	}
}

func (c *compactor) compact(ctx context.Context, client *kubernetes.Client) error {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	revision, err := c.claimRound(ctx, client)
	if err != nil {
		return err
	}
	// ErrCompacted means that an earlier attempt succeeded, but its response was lost.
	if _, err := client.Compact(ctx, c.revision); err != nil && !errors.Is(err, rpctypes.ErrCompacted) {
		return err
	}
	c.revision = revision
	return nil
}

func watchCompactions(ctx context.Context, client *kubernetes.Client) {
	go func() {
		for range client.Watch(ctx, compactKey) {
		}
	}()
}
