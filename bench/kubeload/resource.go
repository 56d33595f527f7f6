package main

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.uber.org/zap"
)

const (
	namespaces = 100
	// largePageKeys is the page size with which an API server reads a whole resource.
	largePageKeys = 10000
	// fillBatchKeys keeps a transaction with 20 KB objects below etcd's request size limit.
	fillBatchKeys = 50
	fillWorkers   = 4
)

// resource is a type of Kubernetes object, such as pods.
type resource struct {
	prefix string
	values valuePool
	// idle holds the objects that no request is using, so that writers never conflict by accident.
	idle chan object
	// acknowledged holds the revisions of the successful writes, which every watcher must receive.
	acknowledged revisionLog
}

type object struct {
	key      string
	revision int64 // 0 if the object does not exist yet
}

var valueBuffers = sync.Pool{New: func() any { return new([]byte) }}

func connect(endpoints ...string) *kubernetes.Client {
	config := clientv3.Config{Endpoints: endpoints, TLS: tlsConfig, DialTimeout: time.Minute, Logger: zap.NewNop()}
	client, err := kubernetes.New(config)
	if err != nil {
		log.Fatalf("cannot connect to %v: %v", endpoints, err)
	}
	return client
}

func newResource(name string, valueBytes int) *resource {
	return &resource{prefix: "/registry/" + name + "/", values: newValuePool(valueBytes)}
}

// newObject returns an object with a generated name. Like real names, these are not sequential.
func (r *resource) newObject() object {
	return object{key: fmt.Sprintf("%snamespace-%02d/workload-%010x-%05x",
		r.prefix, rand.IntN(namespaces), rand.Int64N(1<<40), rand.IntN(1<<20))}
}

// put creates or updates an object, and reports whether its revision was up to date. Either way,
// the object has the current revision afterward.
func (r *resource) put(
	ctx context.Context, client *kubernetes.Client, obj *object, lease clientv3.LeaseID,
) (bool, error) {
	buffer := valueBuffers.Get().(*[]byte)
	defer valueBuffers.Put(buffer)
	*buffer = r.values.next(*buffer)
	response, err := client.OptimisticPut(ctx, obj.key, *buffer, obj.revision,
		kubernetes.PutOptions{GetOnFailure: true, LeaseID: lease})
	if err != nil {
		return false, err
	}
	if !response.Succeeded {
		obj.revision = response.KV.GetModRevision()
		return false, nil
	}
	obj.revision = response.Revision
	r.acknowledged.add(response.Revision)
	return true, nil
}

// fill creates objects until there are at least count of them. It uses batches to save time.
func (r *resource) fill(ctx context.Context, client *kubernetes.Client, count int) error {
	existing, err := client.Count(ctx, r.prefix, kubernetes.CountOptions{})
	if err != nil {
		return err
	}
	missing := count - int(existing)
	batches := (missing + fillBatchKeys - 1) / fillBatchKeys
	return runParallel(fillWorkers, batches, func(_, batch int) error {
		puts := make([]clientv3.Op, min(fillBatchKeys, missing-batch*fillBatchKeys))
		for i := range puts {
			puts[i] = clientv3.OpPut(r.newObject().key, string(r.values.next(nil)))
		}
		_, err := client.Txn(ctx).Then(puts...).Commit()
		return err
	})
}

// loadObjects puts all stored objects into r.idle, in random order.
func (r *resource) loadObjects(ctx context.Context, client *kubernetes.Client) error {
	response, err := client.KV.Get(ctx, r.prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return err
	}
	r.idle = make(chan object, len(response.Kvs))
	for _, i := range rand.Perm(len(response.Kvs)) {
		r.idle <- object{string(response.Kvs[i].Key), response.Kvs[i].ModRevision}
	}
	return nil
}

// currentRevision reads an absent key, which is how an API server learns the store's revision.
func (r *resource) currentRevision(ctx context.Context, client *kubernetes.Client) (int64, error) {
	response, err := client.Get(ctx, r.prefix, kubernetes.GetOptions{})
	return response.Revision, err
}

// isIntact reports whether kv is present and has a value of the right size.
func (r *resource) isIntact(kv *mvccpb.KeyValue) bool {
	return len(kv.GetValue()) == len(r.values[0])
}
