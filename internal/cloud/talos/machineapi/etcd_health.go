package machineapi

import (
	"context"
	"strconv"
	"strings"

	"github.com/siderolabs/talos/pkg/machinery/client"
	"google.golang.org/protobuf/types/known/emptypb"
)

// EtcdHealth is what the etcd member on a machine reports about itself.
type EtcdHealth struct {
	// ID is zero if the member did not respond.
	ID uint64
	// AppliedIndex is the position of the last log entry that the member has applied.
	AppliedIndex uint64
	// Problem says why the member does not count toward quorum. It is empty if it does.
	Problem string
	// Members is the membership as this member sees it. It is set only if Problem is empty.
	Members []EtcdMember
}

// EtcdHealth queries the machine's own etcd member, never its peers. The ID may be set even if
// there is an error. If etcd is not running, Talos may not respond before the deadline.
func (c *Client) EtcdHealth(ctx context.Context) (EtcdHealth, error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	resp, err := client.FilterMessages(c.machine.EtcdStatus(ctx, &emptypb.Empty{}))
	if err != nil {
		return EtcdHealth{}, c.classify(ctx, "get etcd status", err)
	}
	h := EtcdHealth{Problem: "etcd reported no status"}
	for _, m := range resp.GetMessages() {
		s := m.GetMemberStatus()
		h.ID = s.GetMemberId()
		h.AppliedIndex = s.GetRaftAppliedIndex()
		h.Problem = etcdProblem(s.GetMemberId(), s.GetLeader(), s.GetIsLearner(), s.GetErrors())
	}
	if h.Problem == "" {
		// A member remembers its leader for a while, but this read succeeds only with a quorum.
		h.Members, err = c.etcdMembers(ctx, true)
	}
	return h, err
}

// isHarmlessAlarm reports whether an error in the status of member id is an alarm that does not stop
// it from voting. Every member repeats the alarms of all others, and one that is out of space still votes.
func isHarmlessAlarm(message string, id uint64) bool {
	if !strings.Contains(message, "alarm:") {
		return false
	}
	own := strings.Contains(message, "memberID:"+strconv.FormatUint(id, 10)+" ")
	return !own || strings.Contains(message, "NOSPACE")
}

func etcdProblem(id, leader uint64, learner bool, errs []string) string {
	switch {
	case learner:
		return "etcd member is still a learner"
	case leader == 0:
		return "etcd member has no leader"
	}
	for _, e := range errs {
		if !isHarmlessAlarm(e, id) {
			return "etcd member reports " + strings.TrimSpace(e)
		}
	}
	return ""
}
