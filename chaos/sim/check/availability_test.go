package check

import "testing"

func TestMustSucceed(t *testing.T) {
	one, two, catchingUp := Reach{Replicas: 1, InSync: 1}, Reach{Replicas: 2, InSync: 2}, Reach{Replicas: 2, InSync: 1}
	for _, tt := range []struct {
		name           string
		demand         Demand
		enough, tooFew Reach
	}{
		{"a read", Demand{Access: Reads, Quorum: 2}, two, catchingUp},
		{"a put", Demand{Access: Appends, Quorum: 2}, catchingUp, Reach{Replicas: 1, InSync: 1, Fallbacks: 2}},
		{"a majority overwrite", Demand{Access: Updates, Quorum: 2}, two, catchingUp},
		{"an increment with w=1", Demand{Access: Updates, Quorum: 1}, one, Reach{Fallbacks: 2}},
		{"a sloppy increment", Demand{Access: Updates, Quorum: 2, Sloppy: true, IsCRDT: true}, Reach{1, 1, 1}, Reach{Fallbacks: 2}},
		{"a sloppy overwrite", Demand{Access: Updates, Quorum: 2, Sloppy: true}, Reach{Fallbacks: 2}, one},
		{"a conditional write with w=1", Demand{Access: Decides, Quorum: 1}, two, one},
		{"an increment of an expired key with w=1", Demand{Access: Revives, Quorum: 1}, Reach{Replicas: 3, InSync: 3}, two},
	} {
		tt.demand.N = 3
		if !MustSucceed(tt.demand, tt.enough) || MustSucceed(tt.demand, tt.tooFew) {
			t.Errorf("%s must succeed with %+v, and may fail with %+v", tt.name, tt.enough, tt.tooFew)
		}
	}
}
