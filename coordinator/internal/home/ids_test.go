package home

import (
	"testing"
	"time"
)

// Each run of a request may deposit a different reply. All of them must stay available until the request ends,
// because a delayed attempt can deposit its reply after the attempt that has committed.
func TestDepositsLastAsLongAsTheirRequest(t *testing.T) {
	var s idSource
	id := s.issueID(time.Now())
	references := make(map[string][]byte)
	for i := range 2 * maxDeposits { // the second pass repeats the replies, which must need no more room
		reply := string(rune('a' + i%maxDeposits))
		var err error
		if references[reply], err = s.keepReply(id, []byte(reply)); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := s.keepReply(id, []byte("one more")); err == nil {
		t.Errorf("more than %d replies were accepted", maxDeposits)
	}
	for want, reference := range references {
		if got := s.resolveReply(id, reference); string(got) != want {
			t.Errorf("the reference to %q resolves to %q", want, got)
		}
	}
	s.endID(id)
	if _, err := s.keepReply(id, []byte("late")); err == nil || len(s.deposits) > 0 {
		t.Errorf("after the request has ended, a deposit returns %v, and %d requests have replies", err, len(s.deposits))
	}
}
