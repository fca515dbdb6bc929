package api

import (
	"net/http"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

func TestDateIsTheClustersTime(t *testing.T) {
	clock := kv.NewClock(time.Now)
	clock.Agree(0, []kv.Reading{{Machine: time.Hour}, {Machine: time.Hour}})
	n := startServer(t, &fakeKV{}, func(o *Options) { o.Clock = clock })
	date, err := http.ParseTime(n.do(http.MethodGet, "/livez", "").Header.Get("Date"))
	if ahead := time.Until(date); err != nil || ahead.Round(10*time.Minute) != time.Hour {
		t.Errorf("Date is %v ahead of the system clock, want the hour of the other nodes: %v", ahead, err)
	}
}
