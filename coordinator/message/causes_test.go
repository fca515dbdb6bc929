package message

import (
	"errors"
	"testing"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// The texts are spelled out here because other releases send and match them.
func TestCausesSurviveTheWire(t *testing.T) {
	for text, want := range map[string]error{
		"the key seems to have expired, but a replica that did not reply may have extended its TTL": ErrUnconfirmedExpiry,

		"too many retried writes to the key await an unreachable replica": ErrTooManyRetries,

		"the home of the key is busy":                           ErrBusyHome,
		"several nodes take themselves for the home of the key": ErrRivalHomes,

		"too few replicas have replied": nil,
	} {
		sent := &kv.Error{Code: kv.CodeQuorumUnreached, Message: text + ": details"}
		got := DecodeError(AppendError(nil, AttachCause(sent)))
		if e, ok := errors.AsType[*kv.Error](got); !ok || e.Message != sent.Message {
			t.Errorf("sent %v, received %v", sent, got)
		}
		for _, cause := range causes {
			if errors.Is(got, cause) != errors.Is(want, cause) {
				t.Errorf("%q matches %q: %t", text, cause, errors.Is(got, cause))
			}
		}
		if want != nil && want.Error() != text {
			t.Errorf("the text %q has become %q", text, want)
		}
	}
}

// The error of a local home is never decoded, so it must keep its cause on its way to the sender.
func TestCausesSurviveCopies(t *testing.T) {
	for _, cause := range causes {
		err := WithCause(cause, &kv.Error{Code: kv.CodeNotReady, Outcome: kv.NotApplied, Message: "details"})
		for name, got := range map[string]error{
			"WithCause":   err,
			"WithOutcome": WithOutcome(err, kv.Unknown),
			"MarkInDoubt": MarkInDoubt(err, true),
			"FinishError": FinishError(err, Put{}, 2),
			"DecodeError": DecodeError(AppendError(nil, err)),
		} {
			if !errors.Is(got, cause) {
				t.Errorf("%s loses the cause %q", name, cause)
			}
		}
	}
}

func TestHasCodeOfAReplica(t *testing.T) {
	for _, c := range []struct {
		reason string
		want   bool
	}{
		{"disk_full: as release 0.4 sends it", true},
		{quorum.Describe(&kv.Error{Code: kv.CodeDiskFull, Message: "any text"}), true},
		{"timeout: disk_full", false},
		{"disk_full_node is down", false},
	} {
		e := &kv.Error{Code: kv.CodeQuorumUnreached, Failed: []kv.Failure{{Node: "n2", Reason: c.reason}}}
		if got := HasCode(e, kv.CodeDiskFull); got != c.want {
			t.Errorf("%q: got %t", c.reason, got)
		}
	}
}
