package main

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

func (t *T) as(user, password string) *clientv3.Client {
	c := must(dial(user, password))
	t.end = append(t.end, func() { c.Close() })
	return c
}

// withAuth runs f with authentication enabled. The user root has all permissions. The user ann can
// read and write ann/, and read shared/.
func withAuth(name string, f func(t *T, root, ann *clientv3.Client)) {
	slow("auth/"+name, 40*time.Second, func(t *T) {
		for _, u := range []string{"root", "ann"} {
			pw := map[string]string{"root": "r00t", "ann": "ann"}[u]
			must(t.c.UserAdd(t.ctx, u, pw))
			must(t.c.RoleAdd(t.ctx, u))
			must(t.c.UserGrantRole(t.ctx, u, u))
		}
		end := func(k string) string { return clientv3.GetPrefixRangeEnd(k) }
		must(
			t.c.RoleGrantPermission(
				t.ctx,
				"ann",
				"ann/",
				end("ann/"),
				clientv3.PermissionType(clientv3.PermReadWrite),
			),
		)
		must(
			t.c.RoleGrantPermission(
				t.ctx,
				"ann",
				"shared/",
				end("shared/"),
				clientv3.PermissionType(clientv3.PermRead),
			),
		)
		must(t.c.AuthEnable(t.ctx))
		defer func() {
			root, err := dial("root", "r00t")
			ok(err)
			defer root.Close()
			ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
			defer cancel()
			must(root.AuthDisable(ctx))
			for _, u := range must(t.c.UserList(ctx)).Users {
				must(t.c.UserDelete(ctx, u))
			}
			for _, r := range must(t.c.RoleList(ctx)).Roles {
				must(t.c.RoleDelete(ctx, r))
			}
			must(t.c.Delete(ctx, "ann/", clientv3.WithPrefix()))
			must(t.c.Delete(ctx, "shared/", clientv3.WithPrefix()))
		}()
		f(t, t.as("root", "r00t"), t.as("ann", "ann"))
	})
}

func authChecks() {
	add("auth/users-and-roles", func(t *T) {
		c := t.c
		must(c.UserAdd(t.ctx, "u", "p"))
		_, err := c.UserAdd(t.ctx, "u", "p")
		is(err, rpctypes.ErrUserAlreadyExist)
		must(c.RoleAdd(t.ctx, "r"))
		_, err = c.RoleAdd(t.ctx, "r")
		is(err, rpctypes.ErrRoleAlreadyExist)
		_, err = c.UserGrantRole(t.ctx, "u", "none")
		is(err, rpctypes.ErrRoleNotFound)
		_, err = c.UserRevokeRole(t.ctx, "u", "r")
		is(err, rpctypes.ErrRoleNotGranted)
		must(c.UserGrantRole(t.ctx, "u", "r"))
		eq("roles", strings.Join(must(c.UserGet(t.ctx, "u")).Roles, " "), "r")
		must(
			c.RoleGrantPermission(t.ctx, "r", "k2", "", clientv3.PermissionType(clientv3.PermRead)),
		)
		must(
			c.RoleGrantPermission(
				t.ctx,
				"r",
				"k1",
				"k9",
				clientv3.PermissionType(clientv3.PermWrite),
			),
		)
		must(
			c.RoleGrantPermission(
				t.ctx,
				"r",
				"k2",
				"",
				clientv3.PermissionType(clientv3.PermReadWrite),
			),
		)
		p := must(c.RoleGet(t.ctx, "r")).Perm
		yes(
			"a second grant replaces the first; sorted by key",
			len(p) == 2 && string(p[0].Key) == "k1" && p[1].PermType == clientv3.PermReadWrite,
		)
		_, err = c.RoleRevokePermission(t.ctx, "r", "k1", "")
		is(err, rpctypes.ErrPermissionNotGranted)
		must(c.RoleRevokePermission(t.ctx, "r", "k1", "k9"))
		must(c.RoleDelete(t.ctx, "r"))
		eq("a deleted role leaves its users", len(must(c.UserGet(t.ctx, "u")).Roles), 0)
		must(c.UserChangePassword(t.ctx, "u", "q"))
		must(c.UserDelete(t.ctx, "u"))
		_, err = c.UserDelete(t.ctx, "u")
		is(err, rpctypes.ErrUserNotFound)
	})
	add("auth/root-requires-root-role", func(t *T) {
		must(t.c.UserAdd(t.ctx, "root", "r"))
		defer t.c.UserDelete(t.ctx, "root")
		_, err := t.c.AuthEnable(t.ctx)
		is(err, rpctypes.ErrRootRoleNotExist)
	})
	withAuth("permissions", func(t *T, root, ann *clientv3.Client) {
		must(root.Put(t.ctx, "shared/a", "1"))
		must(ann.Put(t.ctx, "ann/a", "1"))
		eq("own", must(ann.Get(t.ctx, "ann/", clientv3.WithPrefix())).Count, 1)
		eq("shared", must(ann.Get(t.ctx, "shared/a")).Count, 1)
		for what, err := range map[string]error{
			"write to shared":    second(ann.Put(t.ctx, "shared/a", "2")),
			"delete in shared":   second(ann.Delete(t.ctx, "shared/a")),
			"read elsewhere":     second(ann.Get(t.ctx, "other")),
			"read over the edge": second(ann.Get(t.ctx, "ann/", clientv3.WithRange("b"))),
			"read to the end":    second(ann.Get(t.ctx, "ann/", clientv3.WithFromKey())),
			"txn, branch not taken": second(ann.Txn(t.ctx).Then(clientv3.OpGet("ann/a")).
				Else(clientv3.OpPut("other", "1")).Commit()),
			"txn, compare": second(ann.Txn(t.ctx).
				If(clientv3.Compare(clientv3.Version("other"), "=", 0)).Commit()),
			"add a user":       second(ann.UserAdd(t.ctx, "x", "y")),
			"list users":       second(ann.UserList(t.ctx)),
			"switch auth off":  second(ann.AuthDisable(t.ctx)),
			"see another user": second(ann.UserGet(t.ctx, "root")),
			"defragment":       second(ann.Defragment(t.ctx, endpoint)),
			"compact":          second(ann.Compact(t.ctx, 1)),
		} {
			if err != rpctypes.ErrPermissionDenied {
				fatal("%s: got %v", what, err)
			}
		}
		must(ann.UserGet(t.ctx, "ann"))
		must(ann.RoleGet(t.ctx, "ann"))
	})
	withAuth("without-or-with-wrong-credentials", func(t *T, root, ann *clientv3.Client) {
		_, err := t.c.Get(t.ctx, "ann/a")
		is(err, rpctypes.ErrUserEmpty)
		_, err = dial("ann", "wrong")
		is(err, rpctypes.ErrAuthFailed)
		_, err = dial("nobody", "x")
		is(err, rpctypes.ErrAuthFailed)
		_, err = pb.NewKVClient(t.raw()).
			Range(metadata.AppendToOutgoingContext(t.ctx, "token", "junk.1"),
				&pb.RangeRequest{Key: []byte("a")})
		s, _ := status.FromError(err)
		eq(
			"invalid token",
			fmt.Sprint(s.Code(), ": ", s.Message()),
			fmt.Sprint(codes.Unauthenticated, ": ", "etcdserver: invalid auth token"),
		)
	})
	withAuth("changes-take-effect", func(t *T, root, ann *clientv3.Client) {
		st := must(root.AuthStatus(t.ctx))
		yes("status", st.Enabled && st.AuthRevision > 1)
		must(ann.Put(t.ctx, "ann/a", "1"))
		must(
			root.RoleGrantPermission(
				t.ctx,
				"ann",
				"extra",
				"",
				clientv3.PermissionType(clientv3.PermReadWrite),
			),
		)
		must(ann.Put(t.ctx, "extra", "1"))
		yes("auth revision grows", must(root.AuthStatus(t.ctx)).AuthRevision > st.AuthRevision)
		must(root.RoleRevokePermission(t.ctx, "ann", "extra", ""))
		_, err := ann.Put(t.ctx, "extra", "2")
		is(err, rpctypes.ErrPermissionDenied)
		must(root.UserChangePassword(t.ctx, "ann", "new"))
		_, err = dial("ann", "ann")
		is(err, rpctypes.ErrAuthFailed)
		must(t.as("ann", "new").Get(t.ctx, "ann/a"))
		must(root.Delete(t.ctx, "extra"))
		_, err = root.UserDelete(t.ctx, "root")
		is(err, rpctypes.ErrInvalidAuthMgmt)
		_, err = root.UserRevokeRole(t.ctx, "root", "root")
		is(err, rpctypes.ErrInvalidAuthMgmt)
	})
	withAuth("watch", func(t *T, root, ann *clientv3.Client) {
		wc := ann.Watch(t.ctx, "ann/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		next(wc)
		must(root.Put(t.ctx, "ann/a", "1"))
		eq("own", len(next(wc).Events), 1)
		r := next(ann.Watch(t.ctx, "other"))
		yes("a forbidden watch is cancelled", r.Canceled)
		yes(
			fmt.Sprintf("cancellation reason: %v", r.Err()),
			strings.Contains(r.Err().Error(), "permission denied"),
		)
	})
	withAuth("lease-and-lock", func(t *T, root, ann *clientv3.Client) {
		s := must(concurrency.NewSession(ann, concurrency.WithTTL(30)))
		m := concurrency.NewMutex(s, "ann/lock")
		ok(m.Lock(t.ctx))
		ok(m.Unlock(t.ctx))
		if err := concurrency.NewMutex(s, "other/lock").
			Lock(t.ctx); err != rpctypes.ErrPermissionDenied {
			fatal("a forbidden lock is rejected: %v", err)
		}
		l := must(root.Grant(t.ctx, 30))
		must(root.Put(t.ctx, "other", "1", clientv3.WithLease(l.ID)))
		_, err := ann.Revoke(t.ctx, l.ID)
		is(err, rpctypes.ErrPermissionDenied)
		must(root.Revoke(t.ctx, l.ID))
		ok(s.Close())
	})
	withAuth("gateway", func(t *T, root, ann *clientv3.Client) {
		code, text, _ := t.send(
			"POST",
			"/v3/auth/authenticate",
			object{"name": "ann", "password": "ann"},
			"",
		)
		eq("status", code, 200)
		var o object
		ok(json.Unmarshal([]byte(text), &o))
		token := at(o, "token").(string)
		code, text, _ = t.send(
			"POST",
			"/v3/kv/put",
			object{"key": b64("ann/a"), "value": b64("1")},
			token,
		)
		eq("with the token "+text, code, 200)
		code, text, _ = t.send(
			"POST",
			"/v3/kv/put",
			object{"key": b64("other"), "value": b64("1")},
			token,
		)
		eq("elsewhere "+text, code, 403)
		code, _, _ = t.send(
			"POST",
			"/v3/kv/put",
			object{"key": b64("ann/a"), "value": b64("1")},
			"",
		)
		eq("without", code, 400)
	})
}

func second[V any](_ V, err error) error { return err }
