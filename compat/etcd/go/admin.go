package main

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/snapshot"
	"go.uber.org/zap"
)

func adminChecks() {
	add("maintenance/status", func(t *T) {
		s := must(t.c.Status(t.ctx, endpoint))
		yes(
			"version "+s.Version+" is a semver of 3.x",
			strings.HasPrefix(s.Version, "3.") && strings.Count(s.Version, ".") >= 2,
		)
		yes("sizes", s.DbSize > 0 && s.DbSizeInUse > 0 && s.DbSizeInUse <= s.DbSize)
		yes(
			"raft numbers",
			s.RaftIndex > 0 && s.RaftTerm > 0 && s.RaftAppliedIndex > 0 &&
				s.RaftAppliedIndex <= s.RaftIndex,
		)
		eq("a single member is the leader", s.Leader, s.Header.MemberId)
		eq("errors", len(s.Errors), 0)
		eq("learner", s.IsLearner, false)
		yes("storage version and quota are set", s.StorageVersion != "" && s.DbSizeQuota > 0)
	})
	add("maintenance/hash-kv", func(t *T) {
		r := t.put("a", "1")
		h1, h2 := must(t.c.HashKV(t.ctx, endpoint, r)), must(t.c.HashKV(t.ctx, endpoint, r))
		eq("same revision, same hash", h1.Hash, h2.Hash)
		eq("hash_revision", h1.HashRevision, r)
		t.put("a", "2")
		eq(
			"later writes do not change the hash",
			must(t.c.HashKV(t.ctx, endpoint, r)).Hash,
			h1.Hash,
		)
		yes("the current hash differs", must(t.c.HashKV(t.ctx, endpoint, 0)).Hash != h1.Hash)
		_, err := t.c.HashKV(t.ctx, endpoint, r+1000)
		is(err, rpctypes.ErrFutureRev)
		must(pb.NewMaintenanceClient(t.raw()).Hash(t.ctx, &pb.HashRequest{}))
	})
	add("maintenance/snapshot-stream", func(t *T) {
		t.put("a", strings.Repeat("x", 100_000))
		s := must(t.c.SnapshotWithVersion(t.ctx))
		b := must(io.ReadAll(s.Snapshot))
		yes(
			fmt.Sprintf("%d bytes: a multiple of 512 and a checksum of 32", len(b)),
			len(b) > 512 && len(b)%512 == 32,
		)
		sum := sha256.Sum256(b[:len(b)-32])
		yes("the checksum is SHA-256 of the rest", bytes.Equal(sum[:], b[len(b)-32:]))
		yes("version", strings.HasPrefix(s.Version, "3."))
	})
	add("maintenance/snapshot-save", func(t *T) {
		d := must(os.MkdirTemp("", "compat"))
		defer os.RemoveAll(d)
		must(
			snapshot.SaveWithVersion(
				t.ctx,
				zap.NewNop(),
				clientv3.Config{Endpoints: []string{endpoint}, Logger: zap.NewNop()},
				filepath.Join(d, "db"),
			),
		)
		yes("the file is not empty", must(os.Stat(filepath.Join(d, "db"))).Size() > 0)
	})
	add("maintenance/defragment", func(t *T) {
		must(t.c.Defragment(t.ctx, endpoint))
		t.put("a", "1")
	})
	add("maintenance/no-space-alarm", func(t *T) {
		m := pb.NewMaintenanceClient(t.raw())
		t.put("a", "1")
		id := must(t.c.Status(t.ctx, endpoint)).Header.MemberId
		clear := func() {
			m.Alarm(
				t.ctx,
				&pb.AlarmRequest{
					Action:   pb.AlarmRequest_DEACTIVATE,
					MemberID: id,
					Alarm:    pb.AlarmType_NOSPACE,
				},
			)
		}
		defer clear()
		must(
			m.Alarm(
				t.ctx,
				&pb.AlarmRequest{
					Action:   pb.AlarmRequest_ACTIVATE,
					MemberID: id,
					Alarm:    pb.AlarmType_NOSPACE,
				},
			),
		)
		_, err := t.c.Put(t.ctx, t.k("a"), "2")
		is(err, rpctypes.ErrNoSpace)
		_, err = t.c.Grant(t.ctx, 60)
		is(err, rpctypes.ErrNoSpace)
		_, err = t.c.Txn(t.ctx).Then(clientv3.OpPut(t.k("a"), "2")).Commit()
		is(err, rpctypes.ErrNoSpace)
		eq("reads succeed", t.get("a").Count, 1)
		eq("deletes succeed", must(t.c.Delete(t.ctx, t.k("a"))).Deleted, 1)
		l := must(t.c.AlarmList(t.ctx))
		eq("listed", len(l.Alarms), 1)
		eq("kind", l.Alarms[0].Alarm, pb.AlarmType_NOSPACE)
		yes("Status reports the alarm", len(must(t.c.Status(t.ctx, endpoint)).Errors) == 1)
		eq("disarmed", len(must(t.c.AlarmDisarm(t.ctx, &clientv3.AlarmMember{})).Alarms), 1)
		t.put("a", "3")
		eq("remaining alarms", len(must(t.c.AlarmList(t.ctx)).Alarms), 0)
	})
	add("cluster/member-list", func(t *T) {
		r := must(t.c.MemberList(t.ctx))
		yes("the member exists", len(r.Members) >= 1)
		m := r.Members[0]
		yes(
			"ID, name, peer URLs and client URLs are set",
			m.ID != 0 && m.Name != "" && len(m.ClientURLs) > 0 && len(m.PeerURLs) > 0,
		)
		eq(
			"serializable member list",
			len(must(t.c.MemberList(t.ctx, clientv3.WithSerializable())).Members),
			len(r.Members),
		)
		eq("IDs match the headers", m.ID == r.Header.MemberId || len(r.Members) > 1, true)
	})
	add("cluster/learner-add-update-remove", func(t *T) {
		n := len(must(t.c.MemberList(t.ctx)).Members)
		a := must(t.c.MemberAddAsLearner(t.ctx, []string{"http://127.0.0.1:1"}))
		defer t.c.MemberRemove(t.ctx, a.Member.ID)
		yes(
			"a learner without a name",
			a.Member.IsLearner && a.Member.Name == "" && len(a.Members) == n+1,
		)
		_, err := t.c.MemberAddAsLearner(t.ctx, []string{"http://127.0.0.1:1"})
		// Member IDs are derived from the URL and the current second, so the ID may collide first.
		if err != rpctypes.ErrPeerURLExist && err != rpctypes.ErrMemberExist {
			fatal("duplicate peer URL: %v", err)
		}
		_, err = t.c.MemberPromote(t.ctx, a.Member.ID)
		is(err, rpctypes.ErrMemberLearnerNotReady)
		must(t.c.MemberUpdate(t.ctx, a.Member.ID, []string{"http://127.0.0.1:2"}))
		eq("remaining", len(must(t.c.MemberRemove(t.ctx, a.Member.ID)).Members), n)
	})
}
