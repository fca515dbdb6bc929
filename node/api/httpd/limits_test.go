package httpd

import (
	"testing"
	"time"
)

// The time allowed for a body grows with its size, so a slow but steady client is not cut off.
func TestTransferTime(t *testing.T) {
	l, err := Limits{Grace: time.Second, MinRate: 1000}.withDefaults()
	if err != nil {
		t.Fatal(err)
	}
	if got := l.TransferTime(5000); got != 6*time.Second {
		t.Errorf("5000 bytes may take %v", got)
	}
}
