package api

import (
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

func TestDateIsTheClustersTime(t *testing.T) {
	clock := kv.NewClock(time.Now)
	clock.Agree(0, []kv.Reading{{Machine: time.Hour}, {Machine: time.Hour}})
	n := startServer(t, &fakeKV{}, func(o *Options) { o.Clock = clock })
	before := clock.Day().UnixMilli()
	header := n.do(http.MethodGet, "/livez", "").Header
	if exact, err := strconv.ParseInt(header.Get("X-Starling-Time"), 10, 64); exact < before-1 || exact > clock.Day().UnixMilli() {
		t.Errorf("X-Starling-Time is %d, want a time during the request, which began at %d: %v", exact, before, err)
	}
	date, err := http.ParseTime(header.Get("Date"))
	if ahead := time.Until(date); err != nil || ahead.Round(10*time.Minute) != time.Hour {
		t.Errorf("Date is %v ahead of the system clock, want the hour of the other nodes: %v", ahead, err)
	}
}
