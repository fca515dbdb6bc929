package httpd

import (
	"errors"
	"strconv"
	"testing"
	"testing/synctest"

	"github.com/starling-kv/starling/internal/base/fairshare"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Unauthenticated connections may use only half of the memory budget, so that the other half stays available
// to authenticated clients.
func TestBudgetLowerLimit(t *testing.T) {
	s := &Server{limits: Limits{HeldBytes: 100}}
	guest, client := &conn{server: s, memory: new(fairshare.Share)}, &conn{server: s, memory: new(fairshare.Share), authorized: true}
	if !guest.acquireMemory(50) || guest.acquireMemory(1) || !client.acquireMemory(50) || client.acquireMemory(1) {
		t.Errorf("%d of 100 bytes are used", s.memory.Used())
	}
}

func TestResponsesShareOneCopyOfAVersion(t *testing.T) {
	s, fetches := new(Server), 0
	share := func(x *Exchange, counter uint64, failure error) (string, error) {
		data, err := x.Share(t.Context(), kv.Key{Bucket: "b", Name: "k"}, kv.Version{Dot: vclock.Dot{Actor: 1, Counter: counter}},
			func() ([]byte, error) {
				fetches++
				return []byte(strconv.Itoa(int(counter))), failure
			})
		return string(data), err
	}
	open := make([]*Exchange, 0, 5)
	for i, tt := range []struct {
		version uint64
		failure error
		fetches int
	}{
		{1, nil, 1},
		{1, nil, 1},
		{2, nil, 2}, // a different version needs its own fetch
		{3, errors.New("no replica answers"), 3},
		{3, nil, 4}, // the previous fetch failed, so this request must fetch again
	} {
		open = append(open, s.newExchange(nil))
		got, err := share(open[i], tt.version, tt.failure)
		if !errors.Is(err, tt.failure) || got != strconv.Itoa(int(tt.version)) || fetches != tt.fetches {
			t.Errorf("request %d: got %q, %v after %d fetches, want %d fetches", i, got, err, fetches, tt.fetches)
		}
	}
	for _, x := range open {
		x.release()
	}
	if len(s.shared.byID) != 0 {
		t.Errorf("%d values are kept after the last response", len(s.shared.byID))
	}
}

func TestRequestDoesNotWaitForAFetchThatHangs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, hang := new(Server), make(chan struct{})
		defer close(hang)
		go func() {
			_, _ = s.newExchange(nil).Share(t.Context(), kv.Key{}, kv.Version{}, func() ([]byte, error) {
				<-hang
				return nil, errors.New("timeout")
			})
		}()
		synctest.Wait()
		data, err := s.newExchange(nil).Share(t.Context(), kv.Key{}, kv.Version{}, func() ([]byte, error) { return []byte("own"), nil })
		if err != nil || string(data) != "own" {
			t.Errorf("got %q, %v", data, err)
		}
	})
}
