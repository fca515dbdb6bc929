package storage

import (
	"errors"
	"testing"
)

func taskOfSize(n int) task { return task{size: n} }

func TestQueueBounds(t *testing.T) {
	tests := []struct {
		name string
		put  []int
		want []bool
	}{
		{"by number", []int{1, 1, 1, 1}, []bool{true, true, true, false}},
		{"by bytes", []int{60, 40, 1}, []bool{true, true, false}},
		{"a smaller one fits", []int{60, 50, 40}, []bool{true, false, true}},
		{"the first task may have any size", []int{1000, 1}, []bool{true, false}},
	}
	for _, tt := range tests {
		q := newQueue(3, 100)
		for i, n := range tt.put {
			if err := q.put(taskOfSize(n)); (err == nil) != tt.want[i] || err != nil && !errors.Is(err, ErrBusy) {
				t.Errorf("%s: put %d of %d bytes: %v", tt.name, i, n, err)
			}
		}
	}
}

func TestQueueTakesInOrderAndWithinBounds(t *testing.T) {
	q := newQueue(100, 1000)
	for _, n := range []int{10, 20, 70, 200, 5, 5, 5} {
		if err := q.put(taskOfSize(n)); err != nil {
			t.Fatal(err)
		}
	}
	q.close()
	var got [][]int
	for q.awaitTask() {
		tasks := q.takeBatch(nil, 2, 100)
		sizes := make([]int, 0, len(tasks))
		for _, task := range tasks {
			sizes = append(sizes, task.size)
		}
		got = append(got, sizes)
	}
	want := [][]int{{10, 20}, {70}, {200}, {5, 5}, {5}}
	if len(got) != len(want) {
		t.Fatalf("took %v, want %v", got, want)
	}
	for i := range want {
		if len(got[i]) != len(want[i]) || got[i][0] != want[i][0] {
			t.Errorf("took %v, want %v", got, want)
		}
	}
	if tasks, bytes := q.depth(); tasks != 0 || bytes != 0 {
		t.Errorf("%d tasks and %d bytes are left", tasks, bytes)
	}
}

func TestQueueRefusesWithTheFirstReason(t *testing.T) {
	q := newQueue(1, 1)
	q.rejectWith(ErrFailed)
	q.rejectWith(ErrClosed)
	if err := q.put(taskOfSize(1)); !errors.Is(err, ErrFailed) {
		t.Errorf("put: %v, want ErrFailed", err)
	}
}
