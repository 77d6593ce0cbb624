// Package vent has a lock that is made of one key of etcd: a transaction creates the key on a lease,
// and waiters watch for its deletion.
package vent

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Key is there while the lock is held; its value names the holder.
const Key = "/locks/hiveVent"

// Try takes the lock if it is free. It returns the fencing token, or 0 and the revision at which
// another had the lock. Revoking the lease releases it.
func Try(ctx context.Context, etcd *clientv3.Client, lease clientv3.LeaseID, owner string) (token, seen int64, err error) {
	isFree := clientv3.Compare(clientv3.CreateRevision(Key), "=", 0)
	take := clientv3.OpPut(Key, owner, clientv3.WithLease(lease))
	answer, err := etcd.Txn(ctx).If(isFree).Then(take).Else(clientv3.OpGet(Key)).Commit()
	if err != nil {
		return 0, 0, err
	}
	if answer.Succeeded {
		token = answer.Header.Revision
	}
	return token, answer.Header.Revision, nil
}

// AwaitRelease waits until the lock is released after the revision seen, and returns its last holder.
// A watch from now on would miss a release that came right after Try.
func AwaitRelease(ctx context.Context, etcd *clientv3.Client, seen int64) (string, error) {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	for answer := range etcd.Watch(ctx, Key, clientv3.WithRev(seen+1), clientv3.WithPrevKV()) {
		if answer.Err() != nil {
			return "", answer.Err()
		}
		for _, event := range answer.Events {
			if event.Type == clientv3.EventTypeDelete && event.PrevKv != nil {
				return string(event.PrevKv.Value), nil
			}
		}
	}
	return "", ctx.Err()
}

// Lock waits for the lock, and returns the fencing token.
func Lock(ctx context.Context, etcd *clientv3.Client, lease clientv3.LeaseID, owner string) (int64, error) {
	for {
		token, seen, err := Try(ctx, etcd, lease, owner)
		if token != 0 || err != nil {
			return token, err
		}
		if _, err := AwaitRelease(ctx, etcd, seen); err != nil {
			return 0, err
		}
	}
}
