r"""Changes of the scores before the mask: a soft cap, a bias, a function.

.. math:: s = \mathrm{mod}(c \tanh(\mathrm{scale} \cdot q k^\top / c) + \mathrm{bias})

The order is scale, softcap, bias, `score_mod`, and then the mask.
"""

from cqs.scores.biases import ALiBi, Relative, numbers_of, with_numbers
from cqs.scores.changes import Scores
from cqs.scores.sink_logits import checked_sink_logits

__all__ = ["ALiBi", "Relative", "Scores", "checked_sink_logits", "numbers_of", "with_numbers"]
