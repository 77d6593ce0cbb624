package main

import (
	"context"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// errorChecks compares the message and the code of each error, because clients depend on both.
func errorChecks() {
	type api struct {
		kv pb.KVClient
		le pb.LeaseClient
		cl pb.ClusterClient
		ma pb.MaintenanceClient
		au pb.AuthClient
	}
	row := func(text string, code codes.Code,
		call func(ctx context.Context, a api, key []byte) error) {
		add("errors/"+strings.ReplaceAll(strings.TrimPrefix(text, "mvcc: "), " ", "-"), func(t *T) {
			c := t.raw()
			err := call(
				t.ctx,
				api{
					pb.NewKVClient(c),
					pb.NewLeaseClient(c),
					pb.NewClusterClient(c),
					pb.NewMaintenanceClient(c),
					pb.NewAuthClient(c),
				},
				[]byte(t.k("a")),
			)
			s, _ := status.FromError(err)
			eq("text", s.Message(), "etcdserver: "+text)
			eq("code", s.Code(), code)
		})
	}
	put := func(k []byte) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: k}}}
	}
	row(
		"key is not provided",
		codes.InvalidArgument,
		func(ctx context.Context, a api, _ []byte) error {
			_, err := a.kv.Range(ctx, &pb.RangeRequest{})
			return err
		},
	)
	row("key not found", codes.InvalidArgument, func(ctx context.Context, a api, k []byte) error {
		_, err := a.kv.Put(ctx, &pb.PutRequest{Key: k, IgnoreValue: true})
		return err
	})
	row(
		"value is provided",
		codes.InvalidArgument,
		func(ctx context.Context, a api, k []byte) error {
			_, err := a.kv.Put(ctx, &pb.PutRequest{Key: k, Value: k, IgnoreValue: true})
			return err
		},
	)
	row(
		"lease is provided",
		codes.InvalidArgument,
		func(ctx context.Context, a api, k []byte) error {
			_, err := a.kv.Put(ctx, &pb.PutRequest{Key: k, Lease: 1, IgnoreLease: true})
			return err
		},
	)
	row(
		"too many operations in txn request",
		codes.InvalidArgument,
		func(ctx context.Context, a api, k []byte) error {
			r := &pb.TxnRequest{}
			for i := 0; i < 129; i++ {
				r.Success = append(r.Success, put(append(append([]byte{}, k...), byte(i))))
			}
			_, err := a.kv.Txn(ctx, r)
			return err
		},
	)
	row(
		"duplicate key given in txn request",
		codes.InvalidArgument,
		func(ctx context.Context, a api, k []byte) error {
			_, err := a.kv.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{put(k), put(k)}})
			return err
		},
	)
	row(
		"invalid sort option",
		codes.InvalidArgument,
		func(ctx context.Context, a api, k []byte) error {
			_, err := a.kv.Range(ctx, &pb.RangeRequest{Key: k, SortOrder: 9})
			return err
		},
	)
	row(
		"mvcc: required revision has been compacted",
		codes.OutOfRange,
		func(ctx context.Context, a api, k []byte) error {
			must(a.kv.Put(ctx, &pb.PutRequest{Key: k}))
			r := must(a.kv.Put(ctx, &pb.PutRequest{Key: k})).Header.Revision
			must(a.kv.Compact(ctx, &pb.CompactionRequest{Revision: r}))
			_, err := a.kv.Range(ctx, &pb.RangeRequest{Key: k, Revision: r - 1})
			return err
		},
	)
	row(
		"mvcc: required revision is a future revision",
		codes.OutOfRange,
		func(ctx context.Context, a api, k []byte) error {
			_, err := a.kv.Range(ctx, &pb.RangeRequest{Key: k, Revision: 1 << 40})
			return err
		},
	)
	row(
		"request is too large",
		codes.InvalidArgument,
		func(ctx context.Context, a api, k []byte) error {
			_, err := a.kv.Put(ctx, &pb.PutRequest{Key: k, Value: make([]byte, 1600*1024)})
			return err
		},
	)
	row(
		"requested lease not found",
		codes.NotFound,
		func(ctx context.Context, a api, k []byte) error {
			_, err := a.kv.Put(ctx, &pb.PutRequest{Key: k, Lease: 0x6666})
			return err
		},
	)
	row(
		"lease already exists",
		codes.FailedPrecondition,
		func(ctx context.Context, a api, _ []byte) error {
			must(a.le.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 77, TTL: 60}))
			_, err := a.le.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 77, TTL: 60})
			must(a.le.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: 77}))
			return err
		},
	)
	row("too large lease TTL", codes.OutOfRange, func(ctx context.Context, a api, _ []byte) error {
		_, err := a.le.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 9_000_000_001})
		return err
	})
	row("member not found", codes.NotFound, func(ctx context.Context, a api, _ []byte) error {
		_, err := a.cl.MemberRemove(ctx, &pb.MemberRemoveRequest{ID: 1})
		return err
	})
	row(
		"given member URLs are invalid",
		codes.InvalidArgument,
		func(ctx context.Context, a api, _ []byte) error {
			_, err := a.cl.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{"no url"}})
			return err
		},
	)
	row(
		"bad leader transferee",
		codes.FailedPrecondition,
		func(ctx context.Context, a api, _ []byte) error {
			_, err := a.ma.MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: 1})
			return err
		},
	)
	row(
		"wrong downgrade target version format",
		codes.InvalidArgument,
		func(ctx context.Context, a api, _ []byte) error {
			_, err := a.ma.Downgrade(ctx, &pb.DowngradeRequest{Version: "x"})
			return err
		},
	)
	row(
		"invalid downgrade target version",
		codes.InvalidArgument,
		func(ctx context.Context, a api, _ []byte) error {
			_, err := a.ma.Downgrade(ctx, &pb.DowngradeRequest{Version: "3.0"})
			return err
		},
	)
	row(
		"authentication is not enabled",
		codes.FailedPrecondition,
		func(ctx context.Context, a api, _ []byte) error {
			_, err := a.au.Authenticate(ctx, &pb.AuthenticateRequest{Name: "x", Password: "y"})
			return err
		},
	)
	row(
		"user name is empty",
		codes.InvalidArgument,
		func(ctx context.Context, a api, _ []byte) error {
			_, err := a.au.UserAdd(ctx, &pb.AuthUserAddRequest{Password: "x"})
			return err
		},
	)
	row(
		"user name not found",
		codes.FailedPrecondition,
		func(ctx context.Context, a api, _ []byte) error {
			_, err := a.au.UserGet(ctx, &pb.AuthUserGetRequest{Name: "nobody"})
			return err
		},
	)
	row(
		"role name is empty",
		codes.InvalidArgument,
		func(ctx context.Context, a api, _ []byte) error {
			_, err := a.au.RoleAdd(ctx, &pb.AuthRoleAddRequest{})
			return err
		},
	)
	row(
		"role name not found",
		codes.FailedPrecondition,
		func(ctx context.Context, a api, _ []byte) error {
			_, err := a.au.RoleGet(ctx, &pb.AuthRoleGetRequest{Role: "nothing"})
			return err
		},
	)
	row(
		"root user does not exist",
		codes.FailedPrecondition,
		func(ctx context.Context, a api, _ []byte) error {
			_, err := a.au.AuthEnable(ctx, &pb.AuthEnableRequest{})
			return err
		},
	)
}
