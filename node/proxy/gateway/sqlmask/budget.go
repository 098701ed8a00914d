package sqlmask

import "strings"

// SQL text can have up to 36 readings (ways to lex it) and three levels of nested SQL, and each is lexed
// several times. The work per text is therefore limited by a budget, where one step is about one token. Text
// that exhausts the budget is masked almost entirely.

const (
	baseSteps    = 128 << 10
	stepsPerByte = 8
	maxSteps     = 16 << 20
)

// budget is the number of steps remaining. Once it is exhausted, lexers return only endOfText and their
// results must be ignored.
type budget int

func budgetFor(sql string) budget { return budget(min(baseSteps+stepsPerByte*len(sql), maxSteps)) }

func (b *budget) spend(steps int) { *b -= budget(steps) }

func (b *budget) isExhausted() bool { return *b < 0 }

// maskAllButKeywords masks everything except keywords and the start of the text, up to where a literal or
// comment could begin. It uses no lexer, so it is safe under every reading.
func maskAllButKeywords(sql string) string {
	start := max(strings.IndexAny(sql, "'\"$#-/"), 0)
	if hasHint(sql[:start]) { // an unquoted password may follow
		start = 0
	}

	var masked strings.Builder
	masked.WriteString(sql[:start])

	// Collapse the words between two keywords into one asterisk.
	wroteStar := false
	for start < len(sql) {
		end := start
		for end < len(sql) && isWordByte(sql[end]) {
			end++
		}

		switch word := sql[start:end]; {
		case word == "":
		case isKeyword(word):
			masked.WriteString(word)
			masked.WriteByte(' ')
			wroteStar = false
		case !wroteStar:
			masked.WriteString("* ")
			wroteStar = true
		}
		start = end + 1
	}
	return strings.TrimSuffix(masked.String(), " ")
}
