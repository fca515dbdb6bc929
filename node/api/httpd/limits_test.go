package httpd

import (
	"testing"
	"time"
)

// TestTransferTime: a client that sends slowly, but at the rate that is asked
// for, may take longer than any fixed timeout.
func TestTransferTime(t *testing.T) {
	l, err := Limits{Grace: time.Second, MinRate: 1000}.withDefaults()
	if err != nil {
		t.Fatal(err)
	}
	if got := l.TransferTime(5000); got != 6*time.Second {
		t.Errorf("5000 bytes may take %v", got)
	}
}
