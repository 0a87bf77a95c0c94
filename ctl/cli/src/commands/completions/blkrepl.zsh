#compdef blkrepl
# Completes blkrepl in zsh. The program says what fits: a word and its meaning a line, or ":files".
local -a found suffix
found=(${(f)"$(${~words[1]} complete -- "${(@Q)words[2,CURRENT-1]}" "${(Q)PREFIX}" 2>/dev/null)"})
if [[ $found[1] == :files ]]; then
    compset -P 1 '--*='
    compset -P 1 '[^/]##:'
    _files
    return
fi
[[ $found[1] == *: ]] && suffix=(-S '')
found=("${(@)found//:/\\:}")
found=("${(@)found/$'\t'/:}")
_describe blkrepl found "$suffix[@]"
