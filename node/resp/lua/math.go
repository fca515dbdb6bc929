package lua

import (
	"fmt"
	"math"
	"math/bits"
	"math/rand/v2"
	"strings"

	glua "github.com/yuin/gopher-lua"
)

func mathLibrary(r *execution) *glua.LTable {
	unary := func(f func(float64) float64) libFunction {
		return func(_ *execution, ls *glua.LState) int {
			ls.Push(glua.LNumber(f(float64(ls.CheckNumber(1)))))
			return 1
		}
	}
	binary := func(f func(a, b float64) float64) libFunction {
		return func(_ *execution, ls *glua.LState) int {
			ls.Push(glua.LNumber(f(float64(ls.CheckNumber(1)), float64(ls.CheckNumber(2)))))
			return 1
		}
	}
	fold := func(f func(a, b float64) float64) libFunction {
		return func(_ *execution, ls *glua.LState) int {
			out := float64(ls.CheckNumber(1))
			for i := 2; i <= ls.GetTop(); i++ {
				out = f(out, float64(ls.CheckNumber(i)))
			}
			ls.Push(glua.LNumber(out))
			return 1
		}
	}
	t := r.newLibrary(map[string]libFunction{
		"abs": unary(math.Abs), "acos": unary(math.Acos), "asin": unary(math.Asin), "atan": unary(math.Atan), "ceil": unary(math.Ceil),
		"cos": unary(math.Cos), "cosh": unary(math.Cosh), "exp": unary(math.Exp), "floor": unary(math.Floor), "log": unary(math.Log),
		"log10": unary(math.Log10), "sin": unary(math.Sin), "sinh": unary(math.Sinh), "sqrt": unary(math.Sqrt), "tan": unary(math.Tan),
		"tanh": unary(math.Tanh),
		"deg":  unary(func(f float64) float64 { return f * 180 / math.Pi }), "rad": unary(func(f float64) float64 { return f * math.Pi / 180 }),
		"atan2": binary(math.Atan2), "fmod": binary(math.Mod), "mod": binary(math.Mod), "pow": binary(math.Pow),
		"ldexp": binary(func(a, b float64) float64 { return math.Ldexp(a, int(b)) }),
		"max":   fold(math.Max), "min": fold(math.Min),
		"modf": func(_ *execution, ls *glua.LState) int {
			whole, rest := math.Modf(float64(ls.CheckNumber(1)))
			ls.Push(glua.LNumber(whole))
			ls.Push(glua.LNumber(rest))
			return 2
		},
		"frexp": func(_ *execution, ls *glua.LState) int {
			f, e := math.Frexp(float64(ls.CheckNumber(1)))
			ls.Push(glua.LNumber(f))
			ls.Push(glua.LNumber(e))
			return 2
		},
		"random": mathRandom, "randomseed": func(r *execution, ls *glua.LState) int {
			r.rng = rand.New(rand.NewPCG(uint64(truncateToInt(float64(ls.CheckNumber(1)))), 0))
			return 0
		},
	})
	t.RawSetString("pi", glua.LNumber(math.Pi))
	t.RawSetString("huge", glua.LNumber(math.Inf(1)))
	return t
}

// mathRandom implements math.random. As in Redis, every execution gets the same sequence unless the script
// sets a seed.
func mathRandom(r *execution, ls *glua.LState) int {
	if r.rng == nil {
		r.rng = rand.New(rand.NewPCG(0, 0))
	}
	f := r.rng.Float64()
	if ls.GetTop() == 0 {
		ls.Push(glua.LNumber(f))
		return 1
	}
	low, high := 1.0, math.Floor(float64(ls.CheckNumber(1)))
	if ls.GetTop() > 1 {
		low, high = high, math.Floor(float64(ls.CheckNumber(2)))
	}
	if low > high {
		ls.ArgError(ls.GetTop(), "interval is empty")
	}
	ls.Push(glua.LNumber(low + math.Floor(f*(high-low+1))))
	return 1
}

// bitLibrary builds the bit library, which provides bitwise operations on 32-bit integers.
func bitLibrary(r *execution) *glua.LTable {
	push := func(ls *glua.LState, n uint32) int { ls.Push(glua.LNumber(int32(n))); return 1 }
	fold := func(f func(a, b uint32) uint32) libFunction {
		return func(_ *execution, ls *glua.LState) int {
			out := checkBits32(ls, 1)
			for i := 2; i <= ls.GetTop(); i++ {
				out = f(out, checkBits32(ls, i))
			}
			return push(ls, out)
		}
	}
	shift := func(f func(a uint32, by int) uint32) libFunction {
		return func(_ *execution, ls *glua.LState) int {
			return push(ls, f(checkBits32(ls, 1), int(checkBits32(ls, 2)&31)))
		}
	}
	return r.newLibrary(map[string]libFunction{
		"tobit": func(_ *execution, ls *glua.LState) int { return push(ls, checkBits32(ls, 1)) },
		"bnot":  func(_ *execution, ls *glua.LState) int { return push(ls, ^checkBits32(ls, 1)) },
		"bswap": func(_ *execution, ls *glua.LState) int { return push(ls, bits.ReverseBytes32(checkBits32(ls, 1))) },
		"band":  fold(func(a, b uint32) uint32 { return a & b }), "bor": fold(func(a, b uint32) uint32 { return a | b }),
		"bxor":   fold(func(a, b uint32) uint32 { return a ^ b }),
		"lshift": shift(func(a uint32, by int) uint32 { return a << by }), "rshift": shift(func(a uint32, by int) uint32 { return a >> by }),
		"arshift": shift(func(a uint32, by int) uint32 { return uint32(int32(a) >> by) }),
		"rol":     shift(bits.RotateLeft32), "ror": shift(func(a uint32, by int) uint32 { return bits.RotateLeft32(a, -by) }),
		"tohex": func(_ *execution, ls *glua.LState) int {
			digits := fmt.Sprintf("%08x", checkBits32(ls, 1))
			width := optInt(ls, 2, 8)
			if width < 0 {
				digits, width = strings.ToUpper(digits), -width
			}
			ls.Push(glua.LString(digits[8-min(8, width):]))
			return 1
		},
	})
}

func checkBits32(ls *glua.LState, i int) uint32 {
	return uint32(int64(math.RoundToEven(float64(ls.CheckNumber(i)))))
}
