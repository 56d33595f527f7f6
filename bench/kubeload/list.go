package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
)

var errWrongResponse = errors.New("wrong response")

// listing summarizes a full read of a resource.
type listing struct {
	revision int64
	count    int64
	lastKey  []byte
}

func (l *listing) add(r *resource, kvs []*mvccpb.KeyValue) error {
	for _, kv := range kvs {
		if bytes.Compare(kv.Key, l.lastKey) <= 0 || !r.isIntact(kv) {
			return fmt.Errorf("%w: %s is out of order or has the wrong size", errWrongResponse, kv.Key)
		}
		l.lastKey = kv.Key
		l.count++
	}
	return nil
}

// listPages reads all objects in pages, at the revision of the first page.
func (r *resource) listPages(
	ctx context.Context, client *kubernetes.Client, pageKeys int64,
) (l listing, err error) {
	request := kubernetes.ListOptions{Limit: pageKeys}
	var total int64
	for {
		page, err := client.List(ctx, r.prefix, request)
		if err != nil {
			return l, err
		}
		if l.revision == 0 {
			l.revision, total = page.Revision, page.Count
		}
		if page.Count != total-l.count || int64(len(page.Kvs)) != min(pageKeys, page.Count) {
			return l, fmt.Errorf("%w: a page has %d of %d keys, but %d remain",
				errWrongResponse, len(page.Kvs), page.Count, total-l.count)
		}
		if err := l.add(r, page.Kvs); err != nil || l.count == total {
			return l, err
		}
		request.Revision, request.Continue = l.revision, string(l.lastKey)+"\x00"
	}
}

// listStream reads all objects with one RangeStream call.
func (r *resource) listStream(ctx context.Context, client *kubernetes.Client) (l listing, err error) {
	chunks, err := client.GetStream(ctx, r.prefix, clientv3.WithPrefix())
	if err != nil {
		return l, err
	}
	for chunk := range chunks {
		if err := chunk.Err(); err != nil {
			return l, err
		}
		if err := l.add(r, chunk.Kvs); err != nil {
			return l, err
		}
		l.revision = max(l.revision, chunk.Header.GetRevision())
	}
	return l, nil
}
